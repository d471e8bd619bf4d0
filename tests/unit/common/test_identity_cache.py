"""Results are kept for the same object only, and for a limited number of objects."""

import weakref

from common.identity_cache import cache_by_identity


def test_an_equal_object_gets_its_own_result():
    calls = []
    length = cache_by_identity(lambda value: calls.append(value) or len(value))
    first, equal = [1], [1]
    assert [length(first), length(first), length(equal), length([1, 2])] == [1, 1, 1, 2]
    assert len(calls) == 3


def test_further_arguments_count_by_their_values():
    calls, letters = [], ["a", "b"]
    joined = cache_by_identity(lambda value, glue: calls.append(glue) or glue.join(value))
    assert [joined(letters, glue) for glue in "-+-"] == ["a-b", "a+b", "a-b"]
    assert calls == ["-", "+"]


def test_an_object_is_not_mistaken_for_a_freed_one_at_its_address():
    first_item = cache_by_identity(lambda value: value[0])
    assert [first_item([number]) for number in range(1000)] == list(range(1000))


def test_old_objects_are_freed():
    length, old = cache_by_identity(len), {0}
    length(old)
    reference = weakref.ref(old)
    del old
    for number in range(1000):
        length({number})
    assert reference() is None


def test_the_results_for_a_stack_of_500_services_are_kept():
    calls, specs = [], [[number] for number in range(500)]
    remember = cache_by_identity(calls.append)
    for spec in specs * 2:
        remember(spec)
    assert len(calls) == len(specs)
