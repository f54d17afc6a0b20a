from weft.engine.attributes.write_marks import Assignments


def test_assignments_are_found_whether_or_not_a_dict_changes_its_size():
    first, empty, last = {"a": [], "b": 1.5}, {}, {"c": None, "d": "x"}

    def watch():
        return Assignments(["first", "empty", "last"], [first, empty, last])

    assignments = watch()
    first["a"].append(1)
    assert not list(assignments)
    first["b"], last["c"] = 2.5, True
    assert set(assignments) == {("first", "b", 1.5, 2.5), ("last", "c", None, True)}

    assignments = watch()
    empty["e"] = None
    del last["d"]
    assert set(assignments) == {("empty", "e", None, None), ("last", "d", "x", None)}
