"""The two ways to the coordinator and to the other sites, behind the interfaces in `base.py` and `client.py`."""
