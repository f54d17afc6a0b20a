"""Federated learning between real sites.

``federation`` is the server's side and ``site`` is a site's side. They exchange ``messages``, and use the same server
and client objects as the simulator. ``server``, ``hub`` and ``site_process`` connect them over gRPC.
"""
