"""Tables that are read according to a declared schema."""

import json
import math

import msgspec
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pyarrow import parquet

from weft.data import Column, Schema, Shards
from weft.data.formats import Csv, Lines, Npy
from weft.data.shards import Index, Reader, scanned_schemas
from weft.errors import ConfigError, DataError

COLUMNS = {"age": float, "icd9": str, "visits": Column(int, fill=0), "ward": Column(categories=["icu", "cardio"])}
SCHEMA = Schema(COLUMNS)
TEXT = "age,icd9,visits,ward\n1.250,042,3,cardio\n70,250,,icu\n"
EXPECTED = {"age": [1.25, 70.0], "icd9": ["042", "250"], "visits": [3, 0], "ward": [1, 0]}
RECORD = {"ward": "cardio", "visits": 2**53 + 1, "icd9": "042", "age": 1.25}


@pytest.fixture
def path(tmp_path):
    return tmp_path / "table.csv"


def read(path, text, schema=SCHEMA, **options):
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return {name: values.tolist() for name, values in Shards(path, schema=schema, **options).read().items()}


def write(path, records):
    path.parent.mkdir(exist_ok=True)
    if path.suffix == ".parquet":
        parquet.write_table(pa.Table.from_pylist(records), path)
    elif path.suffix == ".jsonl":
        path.write_text("\n".join(map(json.dumps, records)))
    else:
        rows = [records[0], *(record.values() for record in records)]
        path.write_text("\n".join(",".join(map(str, row)) for row in rows).replace("None", ""))


@pytest.mark.parametrize("suffix", ["csv", "parquet", "jsonl"])
def test_files_with_different_columns_are_read_as_declared(tmp_path, suffix):
    write(tmp_path / "mirror" / f"a.{suffix}", [RECORD] * 40)
    write(tmp_path / "mirror" / f"b.{suffix}", [{"id": 7, "age": 70, "ward": "icu", "icd9": 250, "visits": None}])
    with pytest.warns(UserWarning, match="lost"):
        columns = Shards(tmp_path / "lost" / "*", mirrors=tmp_path / "mirror", schema=SCHEMA, buffer_mb=0.008).read()
    assert [(name, values.dtype.name, values.tolist()) for name, values in columns.items()] == [
        ("age", "float64", [1.25] * 40 + [70]),
        ("icd9", "object", ["042"] * 40 + ["250"]),
        ("visits", "int64", [2**53 + 1] * 40 + [0]),
        ("ward", "int64", [1] * 40 + [0]),
    ]


@pytest.mark.parametrize(("suffix", "where"), [("csv", "line 42"), ("parquet", "record 41"), ("jsonl", "record 41")])
def test_scan_locates_violations(tmp_path, suffix, where):
    path = tmp_path / f"a.{suffix}"
    for name, value in [("ward", "ICU"), ("age", None), ("age", math.inf), ("age", math.nan)]:
        write(path, [RECORD] * 40 + [RECORD | {name: value}])
        with pytest.raises(DataError, match=f"a.{suffix}, {where}, column '{name}'"):
            Shards(path, schema=SCHEMA, buffer_mb=0.008).scan()
    with pytest.raises(DataError, match=r"has no column.* 'sex'"):
        Shards(path, schema=Schema({"sex": str})).scan()


@pytest.mark.parametrize("suffix", ["csv", "parquet", "jsonl"])
def test_names_match_in_another_letter_case_unless_that_is_ambiguous(tmp_path, suffix):
    def read_record(record, *names):
        path = tmp_path / f"{'-'.join(record)}.{suffix}"
        write(path, [record])
        columns = Shards(path, schema=Schema(dict.fromkeys(names, int))).read()
        return {name: values.item() for name, values in columns.items()}

    assert read_record({"ID": 1, "ÂGE": 2, "bmi": 3}, "âge", "BMI") == {"âge": 2, "BMI": 3}
    assert read_record({"AGE": 1, "age": 2, "Age": 3}, "age") == {"age": 2}
    assert read_record({"PH": 1, "pH": 2}, "pH", "ph") == {"pH": 2, "ph": 1}
    for record, names, message in [
        ({"AGE": 1, "Age": 2}, ["age"], r"\['AGE', 'Age'\].*ambiguous"),
        ({"PH": 1}, ["pH", "ph"], r"\['pH', 'ph'\].*ambiguous"),
        ({"pH": 1}, ["pH", "ph"], "no column.* 'ph'"),
        ({"first_visit": 1}, ["First Visit"], "no column.* 'First Visit'"),
    ]:
        with pytest.raises(DataError, match=message):
            read_record(record, *names)


def test_layout_comes_from_the_header_and_options(path):
    for text, options in [
        ("Export, 2024\n\n" + TEXT + ",,,\n", {}),
        (TEXT.replace("\n", "\r").encode("utf-16"), {}),
        (TEXT.replace(",", ";").replace(".", ","), {"decimal": ","}),
        (TEXT + "Total,,3,\n", {"footer": 1}),
        ("Age\n" + TEXT.replace("age,icd9", "Age,ICD9"), {}),
        ("Age,ICD9,Visits,Ward\n" + TEXT, {}),
        (TEXT.partition("\n")[2], {"header": "no"}),
    ]:
        assert read(path, text, **options) == EXPECTED


def test_invalid_or_ambiguous_text_is_rejected(path):
    for text, message in [
        (TEXT.replace(",", ";"), r"line 2, column 'age'.*decimal="),
        (TEXT + '"1,234",1,1,icu', r"line 4, column 'age'.*decimal="),
        (TEXT + '1,"a\nb",1,icu\n\n1,1,1.5,icu', r"line 7, column 'visits'.*integer"),
        (TEXT + "1,1,1e19,icu", "64-bit"),
        (TEXT + "1,1,1,icu,1", "line 4 is not a CSV record of 4 cells"),
        (TEXT + "Total,,3,\n", "footer=1"),
        (TEXT.encode() + b"1,\xe9,1,icu", r"line 4: .*encoding="),
        ("age," + TEXT, "2 columns named 'age'"),
    ]:
        with pytest.raises(DataError, match=message):
            read(path, text)


def test_missing_values_are_declared(path):
    columns = {
        "a": Column(float, fill=math.nan, missing=[-999]),
        "b": Column(categories=["NA", "other"], fill="other"),
        "c": Column(bool, fill=False),
    }
    found = read(path, "a,b,c\n-999,NA,TRUE\n2,?,?\n", Schema(columns, missing=["?"]))
    np.testing.assert_equal(found, {"a": [math.nan, 2], "b": [0, 1], "c": [True, False]})


@pytest.mark.parametrize(("column", "code"), [(Column(int, fill=0), 250), (Column(str, fill=""), "250")])
def test_one_record_does_not_change_a_column_type(path, column, code):
    rows = "age,icd9\n" + "".join(f"{40 + k % 40},{(250, 401, 428)[k % 3]}\n" for k in range(999))
    for extra in ("", "55,042\n", "55,\n"):
        codes = read(path, rows + extra, Schema({"icd9": column}))["icd9"]
        assert list(map(repr, codes)).count(repr(code)) == 333


CELLS = st.sampled_from(["", "1", "042", '"1,5"', "1.000", "Total", "a", "b"]) | st.text('1a,;."\\\r\0é', max_size=6)


@pytest.mark.full
@settings(max_examples=300, deadline=None)
@given(cells=st.lists(CELLS, min_size=2, max_size=2), position=st.integers(0, 3))
@example(cells=["1", r'"a\"b\"c"'], position=3)  # suggests backslash escapes
@example(cells=["1", "a\r\r\r\r\r"], position=0)  # suggests classic Mac line endings
@pytest.mark.full
def test_adding_a_record_raises_or_leaves_the_others_unchanged(tmp_path_factory, cells, position):
    rows = ["1.250,042", r'992,"x\\y"', '3,"x\r\ny"']
    rows.insert(position, ",".join(cells))
    schema = Schema({"a": Column(float, fill=0), "b": Column(str, fill="")})
    try:
        columns = read(tmp_path_factory.getbasetemp() / "added.csv", "\n".join(["a,b", *rows, ""]), schema)
    except DataError:
        return
    records = list(zip(*columns.values()))
    if len(records) == 4:  # a blank row is skipped
        del records[position]
    assert records == [(1.25, "042"), (992, r"x\\y"), (3, "x\r\ny")]


def test_resume_requires_the_same_declaration(path):
    path.write_text(TEXT)
    shards = Shards(path, schema=SCHEMA)
    index = msgspec.json.decode(msgspec.json.encode(shards.scan()), type=Index)
    assert Reader(shards, shards.same(index))[1] == {"age": 70, "icd9": "250", "visits": 0, "ward": 0}
    swapped = Schema(COLUMNS | {"ward": Column(categories=["cardio", "icu"])})
    for other in (Shards(path), Shards(path, schema=swapped), Shards(path, schema=SCHEMA, footer=1)):
        assert other.scan().digest() != index.digest()
        with pytest.raises(ConfigError, match="schema="):
            other.same(index)
        with pytest.raises(ConfigError, match="schema="):
            shards.same(other.scan())


def test_invalid_declarations_are_rejected(path):
    for arguments in [
        {},
        {"type": list},
        {"type": int, "fill": 0.5},
        {"type": int, "categories": [1]},
        {"type": str, "missing": "NA"},
        {"categories": {"a", "b"}},
        {"categories": ["a", "a"]},
        {"categories": ["a", ""]},
        {"categories": ["a"], "fill": "b"},
    ]:
        with pytest.raises(ConfigError):
            Schema({"a": Column(**arguments)})
    for format in (Npy(), Lines(), Csv(types={"age": "string"})):
        with pytest.raises(ConfigError, match="schema= applies only"):
            read(path, TEXT, format=format)


def test_scans_of_tables_are_collected(path):
    with scanned_schemas() as outer:
        with scanned_schemas() as inner:
            read(path, TEXT)
            Shards(path, format=Lines()).scan()
        Shards(path).scan()
        Shards(path).scan()
    assert inner == [SCHEMA]
    assert outer == [SCHEMA, None, None]


def test_markers_and_categories_match_numbers_by_value(path):
    path.write_text("dose,label\n-999.0,1.0\n-999,0\n2,1\n")
    schema = Schema({"dose": Column(float, missing=[-999], fill=np.float64(0.5)), "label": Column(categories=[0, 1])})
    assert [list(column) for column in Shards(path, schema=schema).read().values()] == [[0.5, 0.5, 2], [1, 0, 1]]
    assert repr(Column(float, fill=0)) == repr(Column(float, fill=0.0))
