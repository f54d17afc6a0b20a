"""The real membership code, rendezvous and collectives, through seeded histories of faults on a simulated network."""

from __future__ import annotations

import itertools

import pytest
from tests.support.patterns.simulated_peers import DEADLINE_S, Network

from weft.comm.peer_directory import Entry
from weft.patterns.gossip.grouping import NO_MODEL

FAULTS = ("join", "join", "kill", "respawn", "leave", "freeze", "partition", "partition", "link", "reset", "heal")
BATCH = 20


def trained(network):
    return [peer for peer in network.alive if peer.training.step != NO_MODEL and not peer.is_asked_to_stop]


def inject(network, fault):
    dice = network.random
    peer = dice.choice(network.alive)
    others = [each for each in network.peers if each != peer.member]
    survivors = [each for each in trained(network) if each is not peer]
    match fault:
        case "join":
            network.join(dice.choice(trained(network)))
        case "kill" | "respawn" if survivors:
            peer.kill()
            if fault == "respawn" and peer.member < network.config.workers:
                network.join(dice.choice(survivors), peer.member)
        case "leave" if survivors and peer.member >= network.config.workers:
            peer.is_asked_to_stop = True
        case "freeze":
            peer.is_listening = False
            peer.wake_at += dice.uniform(0, 3 * DEADLINE_S)
        case "partition":
            far = dice.sample(others, dice.randint(1, len(others)))
            is_reset = dice.random() < 0.5
            for near, other in itertools.product(network.peers.keys() - far, far):
                network.blocked |= {(near, other), (other, near)}
                if is_reset:
                    network.reset(network.peers[near], [other])
        case "link":  # in one direction or in both
            other = dice.choice(others)
            network.blocked.update([(peer.member, other), (other, peer.member)][: dice.randint(1, 2)])
        case "reset":
            network.reset(peer, [dice.choice(others)])
        case "heal":
            network.blocked.clear()


def is_one_group(network, after_step):
    """Return True if all peers have taken the same step beyond ``after_step``, in a group of exactly them."""
    alive = network.alive
    model = alive[0].training.model
    if model is None or any(peer.training.model != model or peer.is_asked_to_stop for peer in alive):
        return False
    (_, *members), step = model
    return sorted(members) == [peer.member for peer in alive] and step > after_step


def have_met(network):
    """Return True unless the peers form two sides on which nobody knows a living peer of the other side."""
    known = {peer.member: peer.membership.directory.entries.keys() for peer in trained(network)}
    side = {min(known)}
    for _ in known:
        side |= {each for each in known for inside in side if each in known[inside] or inside in known[each]}
    return side == known.keys()


def run_history(seed):
    with Network(seed, workers=2 + seed % 3, min_workers=1 + seed // 3 % 3) as network:
        dice = network.random
        for _ in range(dice.randint(3, 10)):
            inject(network, dice.choice(FAULTS))
            network.run(dice.choice([0.005, 0.1, 1, 2.5 * DEADLINE_S]) * dice.random())

        # Once the faults heal and enough peers are there, all continue together from the most advanced one.
        network.blocked.clear()
        assert have_met(network)
        step = max(peer.training.step for peer in trained(network))

        def has_recovered():
            if len(network.alive) < network.config.min_workers:
                network.join(trained(network)[0])
            return is_one_group(network, step + 1)

        network.run_until(has_recovered)

        # The run then stops while links are broken. Only a chain through all peers is sure to work.
        peers = dice.sample(network.alive, len(network.alive))
        for (i, first), (j, second) in itertools.combinations(enumerate(peers), 2):
            if j > i + 1 and dice.random() < 0.4:
                network.blocked |= {(first.member, second.member), (second.member, first.member)}
        network.run(dice.choice([0, 3 * DEADLINE_S]) if network.blocked else 0)
        network.is_ending = True
        first = network.alive[0]
        if first.member < network.config.workers:
            first.is_asked_to_stop = True
        else:  # as if the first machine's request had arrived just before it was lost
            for peer in peers:
                peer.membership.wants_stop = True
        network.run_until(lambda: not network.alive)
        assert all(peer.membership.is_done for peer in peers)
        assert [peer.training.model for peer in peers] == [peers[0].training.model] * len(peers)

        # Only a new peer may give up, if it has never reached one with a model.
        for peer in network.peers.values():
            if peer.error and (peer.training.step != NO_MODEL or "No peer that has the model" not in str(peer.error)):
                raise peer.error


@pytest.mark.full
@pytest.mark.parametrize("first_seed", range(0, 500, BATCH))
def test_peers_agree_on_one_group_and_end_with_one_model(first_seed):
    for seed in range(first_seed, first_seed + BATCH):
        print(f"seed {seed}")
        run_history(seed)


@pytest.mark.ci
def test_a_peer_ignores_the_calls_of_peers_that_died_while_it_was_frozen():
    with Network(0, workers=3) as network:
        network.run(0.1)
        *others, frozen = network.alive
        frozen.wake_at += 4 * DEADLINE_S
        network.blocked |= {(frozen.member, peer.member) for peer in others}  # so that the old connections stay
        network.run(3 * DEADLINE_S)
        for peer in others:
            peer.kill()
        network.peers[99] = frozen  # an address that never answers, which delays the peer's own call
        network.blocked.add((frozen.member, 99))
        frozen.membership.directory.learn({99: Entry(("host99", 1))})
        network.run_until(lambda: frozen.training.step > 5)


@pytest.mark.full
def test_a_partition_of_an_hour_heals():
    with Network(0, workers=2) as network:
        network.blocked |= {(0, 1), (1, 0)}
        network.run(900)
        network.reset(network.peers[0], [1])  # as TCP does after 15 minutes
        network.run(2700)
        assert not is_one_group(network, 0)
        network.blocked.clear()
        network.run_until(lambda: is_one_group(network, 5000), timeout_s=15)
