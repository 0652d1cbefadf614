"""Assigns each file of cases to a subject, which `run --only SUBJECT/` selects."""

from fnmatch import fnmatch
from pathlib import Path

# The files directly in cases/, without `test_` and `.py`. Any other file has its directory as its subject.
PATTERNS = {
    "queues/": ["a0*", "a1*", "a2*", "a30*", "consumers", "deduplication", "delayed", "groups", "hash_exchanges",
                "outcomes", "own_arguments", "policies", "queue_arguments", "random_exchanges", "recent_history",
                "replay", "reply_to", "timer_beside_traffic", "waiting_letters"],
    "mqtt/": ["m0*", "m15*", "mqtt_*"],
    "protocols/": ["bad_input", "frames", "proxy_protocol", "refusal_texts"],
    "storage/": ["blocked_publishers", "failed_sync", "full_disk", "kill9_rounds", "moves_after_kill9", "o01*",
                 "o10*", "stalled_disk"],
    "backup/": ["backup"],
    "lifecycle/": ["service"],
    "messages/": ["http_replay", "incident"],
    "http_api/": ["http_input", "http_objects"],
    "security/": ["access", "auth_backends", "catalog", "o06*", "oauth2", "tls*"],
    "monitoring/": ["alerts", "events", "http_agents", "log", "metrics", "queue_figures"],
    "commands/": ["ctl"],
    "migration/": ["exact_arguments", "o08*"],
    "project/": ["o09*"],
}


def of(case_file: Path) -> str | None:
    if case_file.parent.name != "cases":
        return f"{case_file.parent.name}/"
    name = case_file.stem.removeprefix("test_")
    for subject, patterns in PATTERNS.items():
        if any(fnmatch(name, pattern) for pattern in patterns):
            return subject
    return None
