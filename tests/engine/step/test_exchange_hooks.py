"""The hooks of ``Exchange``."""

from weft.engine.step.exchange import Exchange


def test_after_step_calls_an_override_of_its_former_name() -> None:
    steps: list[int] = []

    class Released(Exchange):
        def parameters(self, step: int) -> None:
            steps.append(step)

    Released().after_step(3)
    assert steps == [3]
