"""What the CNI has set up for pods: their networks, addresses and attachments."""
