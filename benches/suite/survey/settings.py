"""The variables of the survey, and the sizes of its data."""

import dataclasses
import os
from typing import Self

# These are lower than in the other benchmarks, because the survey has many more rows.
ROUNDS = int(os.environ.get("ROUNDS", "3"))
SAMPLE_SECONDS = float(os.environ.get("SAMPLE_SECONDS", "2"))
SCALE = float(os.environ.get("SCALE", "1"))

NODES = 3
COMMAND_SECONDS_MAX = 1800
WATCHERS = max(1, round(500 * SCALE))


@dataclasses.dataclass(frozen=True)
class Records:
    """The generator derives the keys from the prefix and their number. The values are random."""

    keys: int
    value_bytes: int = 100
    prefix: str = "data/"

    def __str__(self) -> str:
        if self.value_bytes < 1024:
            return f"{self.keys:,} keys"
        return f"{self.keys:,} values of {self.value_bytes // 1024} KiB"

    def under_fresh_prefix(self) -> Self:
        """An earlier sample leaves deleted keys behind, which the next one should not have to skip."""
        return dataclasses.replace(self, prefix=f"{self.prefix}{os.urandom(4).hex()}/")


def scaled(keys: int, value_bytes: int = 100) -> Records:
    # The generator makes groups of ten keys.
    return Records(10 * max(1, round(keys * SCALE / 10)), value_bytes)


FEW, SOME, MANY, LARGE = scaled(1000), scaled(20_000), scaled(200_000), scaled(1000, 100 << 10)
# These sort before and after the measured keys, so that no range is the whole store.
NEIGHBOURS = [Records(500, prefix="accounts/"), Records(500, prefix="users/")]
NEIGHBOUR_KEYS = sum(records.keys for records in NEIGHBOURS)
