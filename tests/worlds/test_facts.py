"""What the workers tell each other at the start."""


def long_facts(world):
    return world.exchange_metadata({"directory": "目录" * 1000 * world.rank})


def test_facts_may_be_of_any_length(workers):
    assert workers(2, long_facts) == [[{"directory": ""}, {"directory": "目录" * 1000}]] * 2
