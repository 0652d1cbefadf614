"""Requests that correct the collection `readings`."""

from support.polling import until

DELETE = "collections/%2F/readings/delete"
DELETE_SERIES = "series/%2F/readings/delete"
REBUILD = "series/%2F/readings/rebuild"
LAST = "collections/%2F/readings/correction"


def correct(api, route, body=None):
    """Returns the report once the correction is done."""
    def done():
        last = api.request("GET", LAST).json
        return last.get("state") == "done" and last["id"] == report["id"] and last

    report = api.post(route, body or {})
    return report if report["state"] == "done" else until(done)
