"""What operators and relays ask of a node: members, access, recoveries, positions and its status."""
