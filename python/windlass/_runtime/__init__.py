"""A script's process, and its connections to the launcher and the servers."""
