"""What a simulated cluster runs on: time, networks, disks and the backup store, and the nodes built on them."""
