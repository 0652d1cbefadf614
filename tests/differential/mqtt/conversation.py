"""Random conversations of a few MQTT clients, as plain data made from a seed.

A step is (verb, client, options). One that does not apply, such as a publish of a client that is away, is passed
over by the player: so any steps can be left out of a conversation. Nothing depends on time: an interval is either
zero or longer than a run.
"""

import random

# What the standard leaves to the server would make the two sides part for good, so a theme has only what can be
# compared together. README.md says what each is about.
THEMES = ["sessions", "sessions", "windows", "overlaps", "groups", "mistakes"]
TOPICS = ["a", "a/x", "a/y", "a/", "b/x", "b//x", "c.d/ü"]
# No topic matches two filters of one list.
DISJOINT_FILTERS = [["#"], ["a/#", "b/#", "c.d/+"], ["+", "+/+", "+/+/x"], ["a/+", "b/+/x", "a", "+/ü"]]
LONG_SECONDS = 100_000
GROUP_IDENTIFIERS = [1001, 1002, 1003]
MISTAKES = ["second CONNECT", "wildcard in a name", "bad filter", "identifier 0", "QoS 3", "alias 0", "alias too high",
            "alias unknown", "shared with no local", "stray PUBACK", "stray PUBREC", "stray PUBREL", "stray PUBCOMP"]


class Conversation:
    def __init__(self, seed, theme=None):
        self.rng = rng = random.Random(seed)
        self.theme = theme or random.Random(f"{seed}:theme").choice(THEMES)
        clients = range(rng.randint(2, 4))
        self.topics = rng.sample(TOPICS, rng.randint(2, 5))
        self.levels = [5 if self.theme == "windows" else rng.choice([4, 5, 5]) for _ in clients]
        self.filters = [self.some_filters(client) for client in clients]
        self.connected, self.steps = set(), []
        for client in clients:
            self.add(self.connect, client)
            self.add(self.subscribe, client)
        verbs = {self.publish: 12, self.subscribe: 4, self.unsubscribe: 1, self.answer: 4, self.cut_publish: 1,
                 self.connect: 1.5, self.leave: 2.5, self.mistake: 2 * (self.theme == "mistakes")}
        for _ in range(rng.randint(15, 60)):
            client = rng.choice(clients)
            if self.chance(0.01):
                for one in clients:
                    self.add(self.leave, one)
                self.steps.append(("crash", client, {}))
            elif client in self.connected:
                self.add(rng.choices(list(verbs), verbs.values())[0], client)
            elif self.chance(0.4):
                self.add(self.connect, client)
        # In the end all that is still kept is brought to light.
        for client in clients:
            self.steps.append(("connect", client, {"level": self.levels[client]}))
        self.steps.append(("connect", len(clients), {"level": 5}))
        self.steps.append(("subscribe", len(clients), {"filters": [("#", 2)]}))

    def add(self, verb, client):
        options = {key: value for key, value in verb(client).items() if value is not None and value is not False}
        self.steps.append((verb.__name__, client, options))

    def chance(self, share):
        return self.rng.random() < share

    def maybe(self, share, *values):
        return self.rng.choice(values) if self.chance(share) else None

    def some_filters(self, client):
        if self.theme == "overlaps":
            return sorted(set(sum(DISJOINT_FILTERS, self.topics)))  # README.md, "one filter twice".
        if self.theme == "windows":
            return self.topics
        if self.theme == "groups" and self.levels[client] == 5:
            return ["$share/g/#", "$share/h/#", "$share/g/a/#", "#"]
        filters = self.rng.choice([*DISJOINT_FILTERS, self.topics])
        alone = self.theme == "sessions" and self.chance(0.15)
        return [f"$share/of{client}/{one}" for one in filters] if alone else filters

    def message(self, client):
        message = {"topic": self.rng.choice(self.topics), "payload": f"m{len(self.steps)}", "qos": self.rng.randrange(3)}
        if self.chance(0.3) and self.theme != "windows":  # README.md, "retained behind a full window".
            message["retain"] = True
        if self.levels[client] == 5 and self.chance(0.4):
            offered = [(0x01, self.rng.randrange(2), "b"), (0x02, LONG_SECONDS, "i"), (0x03, "text/plain", "t"),
                       (0x08, "answers/here", "t"), (0x09, b"\0\xff", "t"), (0x26, ("k", "1"), "t"),
                       (0x26, ("k", "1"), "t"), (0x26, ("k", "2"), "t"), (0x26, ("", ""), "t")]
            message["properties"] = self.rng.sample(offered, self.rng.randint(1, 5))
        return message

    def connect(self, client):
        self.connected.add(client)
        if self.theme == "sessions" and self.chance(0.05):
            self.levels[client] = 9 - self.levels[client]
        options = {"level": self.levels[client], "clean": self.chance(0.2), "will": self.maybe(0.35, self.message(client)),
                   "withholds": self.theme not in ("overlaps", "groups") and self.chance(0.5)}
        if self.theme == "groups" and self.levels[client] == 5:
            options["will"] = None  # README.md, "own will": mosquitto would count the one that left as a member.
        if options["will"]:
            options["will"]["payload"] += f"-will-of-{client}"
        if self.levels[client] == 5:
            options |= {
                "expiry": None if self.theme == "groups" else self.maybe(0.9, 0, *2 * [LONG_SECONDS, 0xFFFFFFFF]),
                "will_delay": options["will"] and self.maybe(0.3, 0, LONG_SECONDS),
                "alias_max": self.maybe(0.3, 1, 2, 10),
                "receive_max": 1 + client if self.theme == "windows" else None,
                "packet_bytes_max": self.maybe(0.1 * (self.theme == "sessions"), 300),
            }
            if options["packet_bytes_max"]:
                options["alias_max"] = None  # README.md, "alias of a copy too large".
        return options

    def leave(self, client):
        self.connected.discard(client)
        if self.chance(0.5):
            return {"silently": True}
        if self.levels[client] < 5:
            return {}
        return {"reason": self.maybe(0.4, 0x04, 0x04, 0x80), "expiry": self.maybe(0.2, 0, LONG_SECONDS)}

    def subscribe(self, client):
        is_5, filters = self.levels[client] == 5, []
        for wanted in self.rng.sample(self.filters[client], min(len(self.filters[client]), self.rng.randint(1, 2))):
            options, shared = self.rng.randrange(3), wanted.startswith("$share/")
            if shared and self.theme == "groups":
                # All members ask alike, and the identifier says of which group a copy is.
                index = self.filters[client].index(wanted)
                return {"filters": [(wanted, 2 - index)], "identifier": GROUP_IDENTIFIERS[index]}
            if shared:
                options = max(options, 1)  # README.md, "QoS 0 in a group".
            if is_5:
                options |= 4 * (self.chance(0.2) and not shared) | 8 * self.chance(0.3) | self.rng.choice([0, 0, 16, 32])
            filters.append((wanted, options))
        return {"filters": filters, "identifier": self.maybe(0.4 * is_5, 1, 2, 3, 128, 268_435_455)}

    def unsubscribe(self, client):
        return {"filters": self.rng.choices(self.filters[client], k=self.rng.randint(1, 2))}

    def publish(self, client):
        message = self.message(client)
        if self.theme != "overlaps" and self.chance(0.08):
            message["payload"] = ""
        return message | {"padding": self.maybe(0.1, 400, 20_000),
                          "alias": self.maybe(0.3 * (self.levels[client] == 5), 1, 2, 10)}

    def answer(self, _client):
        refusals = 0.1 * (self.theme != "windows")  # README.md, "window after a refusal".
        return {"count": self.rng.randint(1, 3), "reason": self.maybe(refusals, 0x80)}

    def cut_publish(self, client):
        return self.message(client) | {"qos": 2, "cuts": self.rng.randint(1, 2)}

    def mistake(self, client):
        which = self.rng.choice(MISTAKES)
        if not which.startswith("stray"):
            self.connected.discard(client)
        return {"which": which}
