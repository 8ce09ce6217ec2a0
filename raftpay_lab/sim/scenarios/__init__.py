"""What the users of a simulated cluster do: its payers, and the operator of its backup, standby and spares."""
