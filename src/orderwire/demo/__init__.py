"""The application behind `orderwire demo`.

It runs brokers, a robot cell, members on a lossy network, an order book and a Spark analyst as
separate processes, and returns the analyst's findings. The members exchange the lines of a text,
which the code calls the conference's chat. By default they are a production line's handovers.
"""
