"""`make containers`: builds DIDA's images, and plays the guide to containers on a real engine."""
