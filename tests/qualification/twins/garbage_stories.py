"""Stories of the garbage collector: a random graph of ConfigMaps that own each other is deleted piece by piece."""

from random import Random

from qualification.twins.objects import name, uid
from qualification.twins.steps import PROPAGATION_POLICIES, Step, Story, delete
from qualification.twins.world import World

OBJECTS = 7
DELETIONS = 4
FINALIZER = "example.org/hold"


def garbage(random: Random) -> Story:
    for number in range(OBJECTS):
        owners = random.sample(range(number), min(number, random.choice([1, 1, 2])))
        blocks_owner = {f"c{owner}": random.random() < 0.7 for owner in owners}
        finalizers = [FINALIZER] if random.random() < 0.3 else []
        yield add_object(f"c{number}", blocks_owner, finalizers)

    for number in random.sample(range(OBJECTS), DELETIONS):
        yield delete("configmaps", f"c{number}", random.choice(PROPAGATION_POLICIES))

    for number in random.sample(range(OBJECTS), OBJECTS):
        yield remove_finalizer(f"c{number}")


def add_object(called: str, blocks_owner: dict[str, bool], finalizers: list[str]) -> Step:
    def add(world: World) -> None:
        uids = {name(item): uid(item) for item in world.items("configmaps")}
        references = [
            {"apiVersion": "v1", "kind": "ConfigMap", "name": owner, "uid": uids[owner], "blockOwnerDeletion": blocks}
            for owner, blocks in sorted(blocks_owner.items())
        ]
        world.create("configmaps", called, {"ownerReferences": references, "finalizers": finalizers})

    return Step(f"create {called} with finalizers {finalizers}; it blocks its owners: {blocks_owner}", add)


def remove_finalizer(called: str) -> Step:
    def remove(world: World) -> None:
        world.strategic_patch("configmaps", called, metadata={"$deleteFromPrimitiveList/finalizers": [FINALIZER]})

    return Step(f"remove the finalizer of {called}", remove)
