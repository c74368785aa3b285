"""What a node needs of its machine, what its user is shown of that, and when the user must agree to more."""
