from vaylix_audit import Occurrence

def chain(
    occurrences: list[Occurrence], sequence: int, event_hash: str, *, patience: float
) -> tuple[bytes, int, str]: ...
