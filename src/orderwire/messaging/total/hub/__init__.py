"""Groups with voters. As in Spread, only the voters' *hubs* are in the view.

Every participant, also a voter, is a client with a *session* at one hub. The hubs order their
clients' requests with ST, and all apply them to the same `sessions`. So any hub can continue any
session, and no client is waited for. One voter's `appender` writes the log.
"""
