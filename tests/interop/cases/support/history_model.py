"""What a restore must contain, and when it may fail. The model never reads the backup's format or its descent.

A *history* is the life of one data directory. Each message has a number that no other message has.
"""

import dataclasses


@dataclasses.dataclass(eq=False)
class History:
    messages: list[int]  # Those that were restored, and then those that were confirmed.
    given_up: set[int]  # Messages of other histories that were in the store when an operator chose this one.
    covered: set[int] = dataclasses.field(default_factory=set)  # The messages at its last healthy status.
    id: str = ""  # The ID of its backup at that time.
    is_whole: bool = False  # No object was deleted or truncated since that status.
    is_damaged: bool = False
    is_altered: bool = False  # An object has changed but kept its size, which a healthy status does not rule out.

    @property
    def is_restorable(self) -> bool:
        return self.is_whole and not self.is_altered


class Model:
    def __init__(self) -> None:
        self.histories: list[History] = []
        self.waived: set[int] = set()  # An operator has accepted the loss of these messages.

    def begin(self, messages: list[int], is_chosen: bool = False) -> History:
        """Adds the history of a new directory. `is_chosen` says that an option has overridden a refusal."""
        given_up = set()
        if is_chosen:
            self.waived |= {number for one in self.histories for number in one.messages} - set(messages)
            given_up = {number for one in self.histories if one.is_restorable for number in one.covered}
        self.histories.append(History(list(messages), given_up))
        return self.histories[-1]

    def report_healthy(self, history: History, backup_id: str) -> None:
        history.covered, history.id = set(history.messages), backup_id
        history.is_whole, history.is_damaged = True, False

    def damage(self, history: History, leaves_no_trace: bool = False, keeps_size: bool = False) -> None:
        history.is_whole, history.is_damaged = False, True
        history.is_altered |= keeps_size
        if leaves_no_trace:
            history.covered = set()

    def has_damage(self) -> bool:
        return any(one.is_damaged or one.is_altered for one in self.histories)

    def obvious_choice(self) -> History | None:
        """A restorable history whose backup has everything that the other histories could have."""
        def has_everything(one: History) -> bool:
            others = [other for other in self.histories if other is not one]
            return all(set(other.messages) <= one.covered | one.given_up and other.given_up <= one.given_up
                       and not other.is_damaged and not other.is_altered for other in others)

        return next((one for one in reversed(self.histories) if one.is_restorable and has_everything(one)), None)

    def check_genuine(self, found: list[int]) -> None:
        assert not found or any(found == one.messages[:len(found)] for one in self.histories), \
            f"no server ever had the restored messages {found}"

    def check_default(self, found: list[int]) -> None:
        """Checks the result of a restore or a promotion without options."""
        self.check_genuine(found)
        missing = {number for one in self.histories for number in one.covered} - self.waived - set(found)
        assert not missing, f"silent loss: the covered messages {sorted(missing)} are not among {found}"

    def check_refusal(self, output: str) -> None:
        assert not self.obvious_choice(), f"a healthy backup cannot be restored:\n{output}"
        has_no_base = not all(one.id for one in self.histories)
        reasons = [(len(self.histories) > 1, ["--from", "standby_from"]),
                   (self.has_damage(), ["missing", "damaged", "truncated or altered", "cannot be read"]),
                   (self.has_damage() or has_no_base, ["no complete", "no manifest"])]
        assert any(holds and word in output for holds, words in reasons for word in words), \
            f"the refusal gives no reason that holds:\n{output}"
