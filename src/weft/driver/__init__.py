"""The launcher side of a run: validate the request, run the preflight, plan, then start and supervise workers.

The launcher does not import torch. Models exist only in the processes that it starts.
"""

from weft.clusters.interrupts import Interrupts
from weft.driver.api import explain, probe, resume, run
from weft.driver.join_client import join
from weft.driver.launch import start
from weft.driver.request import make_config
from weft.job.result import RunResult

__all__ = ["Interrupts", "RunResult", "explain", "join", "make_config", "probe", "resume", "run", "start"]
