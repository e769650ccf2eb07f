"""The release check (`make release-check`): its stages, their kept results, and the program that runs them."""
