"""Put back the Node of a running host after it was deleted."""
