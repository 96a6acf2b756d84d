"""A stray quotation mark swallows no rows, and quoted text with line breaks still loads."""

import csv
import random
from pathlib import Path

import pytest

from offbeat import ConfigError
from offbeat.deploy.remote.host_lists import read_host_list
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.data.csv_files import read_frame
from offbeat.workers.fleet.traces import recorded_times

TABLES = {  # the reader, the header, and the rows without their notes
    "edges": (TOPOLOGIES["file"], "source,target", ["a,b", "b,c", "c,d", "d,a", "a,c"]),
    "trace": (
        lambda path: recorded_times(path, 5),
        "worker,seconds",
        [f"w{k},{k}.5" for k in range(5)],
    ),
    "hosts": (
        lambda path: read_host_list(str(path)),
        "host,slots",
        [f"gpu{k},2" for k in range(5)],
    ),
    "data": (
        lambda path: read_frame(path, ",;\t", None),
        "x,label",
        [f"{k}.5,cat" for k in range(5)],
    ),
}


def save(folder, name, notes, delimiter=","):
    read, header, rows = TABLES[name]
    lines = [
        row.replace(",", delimiter) + delimiter + note
        for row, note in zip([header, *rows], ["notes", *notes], strict=True)
    ]
    (path := folder / "table.csv").write_text("\n".join(lines) + "\n")
    return lambda: read(path)


@pytest.mark.parametrize("name", TABLES)
@pytest.mark.parametrize("delimiter", [",", ";", "\t", ", "])
@pytest.mark.parametrize(
    "notes",
    [
        ["new", '"', "old", '"', ""],
        ["new", '"', '"', "old", ""],
        ["new", '"old', "", 'rack of 19"', ""],
        ["new", '"old', "", 'a 19" rack', ""],
        ["new", '"', "old", '"quoted"', ""],
        ["new", '"', "", "", ""],
    ],
)
def test_a_stray_mark_is_refused_with_its_line(tmp_path, name, delimiter, notes):
    with pytest.raises(ConfigError, match=r"line 3: .* lacks its closing quote"):
        save(tmp_path, name, notes, delimiter)()


@pytest.mark.parametrize("name", TABLES)
@pytest.mark.parametrize(
    "note", ['"two\nlines"', '"two\nlines, with, commas"', '"\nbelow"', 'a 19" rack', '""""']
)
def test_quoted_line_breaks_and_inch_marks_load(tmp_path, name, note):
    found, clean = (save(tmp_path, name, ["", one, "old", one, ""])() for one in (note, "new"))
    if name == "data":
        assert found["x"].tolist() == clean["x"].tolist()
    elif name == "edges":
        assert found.graph().edges == clean.graph().edges
    else:
        assert found == clean


@pytest.mark.parametrize("is_text_first", [False, True])
def test_thousands_of_texts_with_line_breaks_load(tmp_path, is_text_first):
    generator, words = random.Random(0), ["good", "1,000", "well,", '"so"', "\nso", "\npos,a", "3"]
    rows = [["label", "text"]]
    rows += [["pos", " ".join(["a", *generator.choices(words, k=6), "z"])] for _ in range(5000)]
    with Path(path := tmp_path / "texts.csv").open("w", newline="") as file:
        csv.writer(file).writerows(row[::-1] if is_text_first else row for row in rows)
    assert read_frame(path, ",", "label")["text"].tolist() == [text for _, text in rows[1:]]
