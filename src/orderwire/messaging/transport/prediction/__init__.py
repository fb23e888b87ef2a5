"""Header prediction for the transport: the next PDU of an idle lane, typed and compiled."""
