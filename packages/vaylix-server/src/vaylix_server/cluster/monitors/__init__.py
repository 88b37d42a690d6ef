"""What follows the Raft driver from tick to tick: catching up, and missing voters."""
