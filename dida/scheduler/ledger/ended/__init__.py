"""How long ended runs and their results are kept, and their packed form. Read `retention` first."""
