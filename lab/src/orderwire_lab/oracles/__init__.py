"""Direct definitions of each guarantee, against which the fast checks are tested."""
