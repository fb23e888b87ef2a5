"""The application behind `orderwire demo`: an audited conference over real sockets.

It starts brokers, members and a Spark analyst as separate processes, leads them through the
conference, and returns the audit's findings.
"""
