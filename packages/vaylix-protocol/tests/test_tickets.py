from vaylix_protocol.consul_keys import TICKET_MARK, ticket_of


def test_the_digits_behind_the_mark_are_the_ticket():
    assert ticket_of(f"{TICKET_MARK}{77:016x}:value".encode()) == 77


def test_a_random_owner_id_of_release_0_19_has_no_ticket():
    # One in 65 536 begins like the mark. With a ticket, its waiter would never get the lock.
    assert ticket_of(b"fa12f1f0" + b"5a" * 12 + b":") == 0
