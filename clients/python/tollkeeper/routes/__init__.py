"""Limits on single routes, which run after the login. Each module needs the framework of its name."""
