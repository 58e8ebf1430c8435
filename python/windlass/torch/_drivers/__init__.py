"""The drivers of scripts that have no process group over the servers."""
