"""What a running node does: shipping its log, following another cluster, and fencing."""
