"""`gaps`: what a lake or any other table lacks, as a DataFrame."""
