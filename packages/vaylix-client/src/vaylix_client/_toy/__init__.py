"""The data of the toy server in `testing`."""
