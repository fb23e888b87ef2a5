"""Cluster metadata in ZooKeeper: znode layout, transactions and recovery plans.  [S004:4.6]"""
