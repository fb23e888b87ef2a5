"""Code that remains only because a release made it public. Orderwire itself never calls it.

Programs import it by the paths that it was released with, which `orderwire._moved` resolves. The
modules are divided by the extras that they need. Aliases of renamed names, and methods, are not
here: they stay with their definitions and classes.
"""
