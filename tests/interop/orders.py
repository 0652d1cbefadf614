"""JSON messages of about 700 bytes for measuring compression, each with random identifiers and numbers."""

import json
import random
import uuid

CITIES = ("Lisbon", "Ankara", "Rotterdam", "Osaka", "Denver", "Nairobi", "Lyon", "Gdansk")


def orders(count: int, seed: int = 0) -> list[bytes]:
    dice = random.Random(seed)
    return [json.dumps(_order(dice, number), separators=(",", ":")).encode() for number in range(count)]


def _order(dice: random.Random, number: int) -> dict[str, object]:
    customer = dice.randrange(10**6)
    return {
        "event_id": str(uuid.UUID(int=dice.getrandbits(128), version=4)),
        "type": f"order.{dice.choice(['created', 'paid', 'shipped', 'cancelled'])}",
        "time_ms": 1_790_000_000_000 + 20 * number + dice.randrange(20),
        "trace_id": dice.randbytes(16).hex(),
        "customer": {"id": customer, "email": f"customer{customer}@example.com", "is_new": dice.random() < 0.2},
        "address": {"city": dice.choice(CITIES), "postal_code": str(dice.randrange(10**4, 10**5)),
                    "latitude": round(dice.uniform(-60, 60), 5), "longitude": round(dice.uniform(-180, 180), 5)},
        "items": [{"sku": f"SKU-{dice.randrange(10**5):05}", "quantity": dice.randint(1, 5), "currency": "EUR",
                   "unit_price": dice.randrange(30_000) / 100} for _ in range(dice.randint(1, 9))],
    }
