"""The Flower apps for two sites. docs/flower.md shows how to run them."""

from digits_task import SITES, SiteDigits

import weft
from weft.flower import client_app, server_app

server = server_app(SiteDigits(), weft.Federated(rounds=3), sites=SITES)
client = client_app()
