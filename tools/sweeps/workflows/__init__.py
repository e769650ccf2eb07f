"""Plays generated workflows and the commands of their operators on the test client, and checks what they must mean."""
