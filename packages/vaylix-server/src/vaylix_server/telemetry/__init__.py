"""What the server records about itself: metrics, histograms, the event log and problems."""
