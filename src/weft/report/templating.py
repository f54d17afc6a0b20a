"""Renders the Jinja templates of Weft's HTML pages."""

from __future__ import annotations

import datetime

import jinja2

from weft.version import __version__


def render_template(package: str, name: str, /, **values: object) -> str:
    """Render the template ``name`` from ``package``, with HTML escaping enabled.

    The template may extend or include the templates of ``weft.report``.
    """
    loader = jinja2.ChoiceLoader([jinja2.PackageLoader(package), jinja2.PackageLoader("weft.report")])
    environment = jinja2.Environment(loader=loader, autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True)
    return environment.get_template(name).render(now=now(), version=__version__, **values)


def now() -> str:
    return f"{datetime.datetime.now().astimezone():%Y-%m-%d %H:%M:%S %Z}"
