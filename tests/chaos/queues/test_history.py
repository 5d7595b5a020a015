"""The judge finds each anomaly, and accepts what a queue may do."""

import unittest
from collections.abc import Sequence

from history import Delivery, History, Record

RECORDS = [Record("k", "0 ack"), Record("k", "0 reject")]
DEAD = [(1, RECORDS[1])]


def held(offset: int, start: float, end: float, *, confirmed: bool = True) -> Delivery:
    action = "reject" if RECORDS[offset].is_poison else "ack"
    return Delivery("http", 0, offset, start - 0.1, start, end, action, end + 0.1 if confirmed else None)


def kinds(*deliveries: Delivery, dead: Sequence[tuple[int, Record]] = DEAD) -> set[str]:
    return {each.partition(":")[0] for each in History(RECORDS, deliveries, dead).anomalies(key_order=True, lease=5)}


class Judge(unittest.TestCase):
    def test_accepts_a_repetition_without_a_confirmation_or_after_the_lease(self) -> None:
        self.assertEqual(kinds(held(0, 1, 2, confirmed=False), held(0, 3, 4), held(1, 5, 6), dead=DEAD * 2), set())
        self.assertEqual(kinds(held(0, 1, 20, confirmed=False), held(0, 7, 8), held(1, 9, 10)), set())

    def test_finds_a_repetition(self) -> None:
        self.assertEqual(kinds(held(0, 1, 2), held(0, 3, 4), held(1, 5, 6)), {"delivered after its confirmation"})

    def test_finds_losses_and_wrong_dead_letters(self) -> None:
        self.assertIn("lost", kinds(held(1, 1, 2)))
        self.assertEqual(kinds(held(0, 1, 2), held(1, 3, 4), dead=[]), {"lost"})
        self.assertEqual(kinds(held(0, 1, 2), held(1, 3, 4), dead=[*DEAD, (0, RECORDS[0])]), {"wrong dead letter"})

    def test_finds_a_wrong_order(self) -> None:
        self.assertIn("before its key was free", kinds(held(1, 1, 2), held(0, 3, 4)))
        late = kinds(held(0, 1, 2, confirmed=False), held(1, 3, 4), held(0, 5, 6))
        self.assertEqual(late, {"after a later record of its key"})

    def test_finds_an_overlap(self) -> None:
        self.assertEqual(kinds(held(0, 1, 3), held(0, 2, 4), held(1, 5, 6)), {"overlap"})
