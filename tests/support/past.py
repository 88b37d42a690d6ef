"""The histories of `vaylix_storage.offline.past_testing`, for the tests of the command line."""

from vaylix_storage.offline.past_testing import ARCHIVE, SOURCE, PastWriter, files_below

__all__ = ["ARCHIVE", "SOURCE", "PastWriter", "files_below"]
