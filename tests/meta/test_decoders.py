"""The decoder of a struct is built at import.

msgspec analyses a struct at its first use, and shows the unfinished result to other threads. One
that decodes the same struct at that moment ends the process with a segmentation fault.
"""

import re
from pathlib import Path

PACKAGES = Path(__file__).resolve().parents[2] / "packages"
# A call whose type names a class. A variable is allowed, for code that runs on one thread.
LATE_DECODER = re.compile(r"(?:json|msgpack)\.decode\(\s*.*\btype=[\w.\[]*[A-Z][a-z]")


def test_no_call_names_its_struct_instead_of_using_a_decoder_of_the_module():
    assert LATE_DECODER.search("msgspec.msgpack.decode(\n    plain, type=tuple[Batch, ...]\n)")
    sources = PACKAGES.glob("*/src/**/*.py")
    assert [path for path in sources if LATE_DECODER.search(path.read_text("utf-8"))] == []
