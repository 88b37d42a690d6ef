"""The tools of the `vaylix` command. Those for data are thin: vaylix_storage does the work."""
