"""The pure part: parsing, and what requests mean for stored keys. It has no clock and no I/O."""
