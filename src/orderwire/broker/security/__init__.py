"""Client authentication (SASL) and authorisation (ACLs).  [S004:6.6]"""
