import msgspec
from kfctl.output import formatting


def test_the_fields_of_a_class_are_inspected_once_for_a_whole_list() -> None:
    class Row(msgspec.Struct, rename="camel", omit_defaults=True):
        last_seen: int = 0

    before = formatting._fields.cache_info().misses
    assert formatting.with_defaults([Row(), Row(1)]) == [{"lastSeen": 0}, {"lastSeen": 1}]
    assert formatting._fields.cache_info().misses == before + 1
