"""The Jinja environment of all HTML pages."""

from __future__ import annotations

import jinja2


def render_template(package: str, name: str, /, **values: object) -> str:
    """Render a template of ``package`` with autoescaping. It may extend and include the templates of the report."""
    loader = jinja2.ChoiceLoader([jinja2.PackageLoader(package), jinja2.PackageLoader("weft.report")])
    environment = jinja2.Environment(loader=loader, autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True)
    return environment.get_template(name).render(**values)
