"""Prints slots.txt by walking minute by minute through Python's zone data, without a cron library."""
from datetime import datetime, timedelta, timezone
from itertools import count, islice
from zoneinfo import ZoneInfo

MINUTE = timedelta(minutes=1)
ZONES = """Europe/Prague Europe/Dublin America/New_York America/St_Johns America/Havana America/Santiago Australia/Lord_Howe
    Pacific/Chatham Antarctica/Troll Africa/Cairo Asia/Kathmandu Pacific/Apia""".split()
RHYTHMS = ["30 2", "15 2", "0 0", "30 23", "0 3", "30 1,13", "*/30 *", "0 *"]


def matches(rhythm, reading):
    def field(text, value):
        return value % int(text[2:] or 1) == 0 if "*" in text else str(value) in text.split(",")

    return all(map(field, rhythm.split(), (reading.minute, reading.hour)))


def slots(rhythm, zone, after):
    reached = after.astimezone(zone).replace(tzinfo=None)
    for step in count(1):
        now = (after + step * MINUTE).astimezone(zone)
        passed = [reached + n * MINUTE for n in range(1, (now.replace(tzinfo=None) - reached) // MINUTE + 1)]
        reached = max([reached, *passed])
        if any(matches(rhythm, reading) for reading in ([now] if "*" in rhythm else passed)):
            yield now


print("# zone | rhythm | after | the next three slots. Printed by slots.py.")
for zone in map(ZoneInfo, ZONES):
    start = datetime(2011 if "Apia" in zone.key else 2024, 1, 1, tzinfo=timezone.utc)
    hours = [start + timedelta(hours=n) for n in range(366 * 24)]
    changes = [a for a, b in zip(hours, hours[1:]) if a.astimezone(zone).utcoffset() != b.astimezone(zone).utcoffset()]
    for after in changes or [start]:
        for rhythm in RHYTHMS:
            times = [at.isoformat(timespec="minutes") for at in [after, *islice(slots(rhythm, zone, after), 3)]]
            print(f"{zone} | {rhythm} * * * | {times[0]} |", *times[1:])
