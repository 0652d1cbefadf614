"""MQTT subscriptions over the HTTP API."""

from support.cluster_api import ask, done
from support.polling import until

TREE, PUBLISH, SUBSCRIPTIONS = "mqtt/retained/%2F/tree", "mqtt/publish/%2F", "mqtt/subscriptions/%2F"


class Subscription:
    def __init__(self, api, *filters, **options):
        self.api, self.id = api, done(api, "POST", SUBSCRIPTIONS, {"filters": filters, **options})["id"]
        self.at, self.dropped = f"{SUBSCRIPTIONS}/{self.id}", 0

    def poll(self, api=None, **options):
        return ask(api or self.api, "POST", f"{self.at}/get", **options)

    def through(self, topic):
        """The messages up to the first of that topic."""
        messages = []

        def has_arrived():
            batch = done(self.api, "POST", f"{self.at}/get")
            messages.extend(batch["messages"])
            self.dropped = batch["dropped"]
            return any(one["topic"] == topic for one in batch["messages"])

        until(has_arrived)
        return messages


def topics(messages):
    return [one["topic"] for one in messages]
