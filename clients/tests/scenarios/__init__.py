"""The scenarios, in a file for each topic."""
