"""Runs on several hosts. The launcher drives the run, and agents start its processes.

An agent is started by ssh, torchrun, srun, mpirun or a container runtime, and has one connection to the launcher.
Commands, events, the rendezvous and saved state all use that connection, so the hosts need no shared file system. Only
training traffic flows directly between the workers.
"""
