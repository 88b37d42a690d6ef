from vaylix_audit import Occurrence

def chain(
    occurrences: list[Occurrence], sequence: int, event_hash: str, *, yield_seconds: float
) -> tuple[bytes, int, str]: ...
