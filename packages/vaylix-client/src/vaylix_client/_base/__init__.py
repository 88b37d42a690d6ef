"""Settings, arguments and small helpers that all other folders may use."""
