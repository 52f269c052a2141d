"""Tests palyra-discord between the mock and a real cluster. tests/suites/discord runs this in the cluster's directory."""

import asyncio
import json
import os
import re
import signal
import sys
import time
from pathlib import Path

from aiohttp import web
from discord_mock import (
    BOT,
    BUTTONS,
    ELSEWHERE,
    GENERAL,
    LINKS,
    ROLE,
    SEND_MESSAGES,
    SERVER,
    TOKEN,
    Discord,
)

HERE = Path(__file__).parent
GUIDE = (HERE / "../../../docs/guides/discord.md").read_text()
ANNA, BEN, CARL, VERA, STRANGER = (f"30000000000000000{n}" for n in range(1, 6))
HOSTILE = "EVIL ``` @everyone <@&1> ```` [EVIL](https://evil.test) \u202e\x1b[31m\n# EVIL **Allowed** `\u200b``"
children = []


async def until(what, look, seconds=120):
    end = time.monotonic() + seconds
    while not (found := look()):
        assert time.monotonic() < end, f"gave up waiting for {what}"
        await asyncio.sleep(0.05)
    return found


async def spawn(*command, **options):
    children.append(await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.DEVNULL, **options))
    return children[-1]


async def run(*command, code=0):
    process = await spawn(*command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE)
    out, err = (it.decode() for it in await asyncio.wait_for(process.communicate(), 120))
    assert process.returncode == code, f"{command} exited with {process.returncode}: {out}{err}"
    return out + err if code else out.strip()


async def tasks():
    return [json.loads(line) for line in (await run("palyra", "task", "ls", "-o", "jsonl")).splitlines()]


async def grant(parameters, *options):
    """Requests a grant, and returns its approval's id."""
    create = ["palyra", "grant", "create", "--run", "new", "--tool", "csv-sum", "--params", json.dumps(parameters)]
    return re.search(r'"approval(?:_id)?": *"(\w+)"', await run(*create, *options, "-o", "json"))[1]


def signal_replica(name, number):
    os.kill(int(Path(f"{name}.pid").read_text().split()[0]), number)


def buttons(message):
    return {it["label"]: it["custom_id"] for row in message["components"] for it in row["components"]}


def guide(language, number):
    return re.findall(rf"^```{language}\n(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)[number]


class Test:
    def __init__(self, discord):
        self.discord, self.bridge = discord, None
        # The guide's file, with this test's addresses. Every configuration derives from it, so all name the mock.
        config = re.sub(r"endpoints = .*", f"endpoints = {json.dumps(sys.argv[1].split(','))}", guide("toml", 0))
        self.guide = f'api = "https://{discord.address}/api/v10"\n{config}'
        users = f'[users]\n{BEN} = "ben.token"\n{CARL} = "carl.token"\n{VERA} = "vera.token"'
        self.config = self.guide.replace("[users]", users) + (
            f'buttons = true\n[[approvals]]\nchannel = {LINKS}\nread_as = {VERA}\nsubjects = ["Grant"]\n'
        )

    async def launch(self):
        log = os.open("logs/bridge.err", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self.bridge = await spawn("palyra-discord", "run", "--config", "discord.toml", stderr=log)
        os.close(log)

    async def start(self):
        before = self.discord.logins + self.discord.resumes
        await self.launch()
        await until("the gateway", lambda: self.discord.logins + self.discord.resumes > before)

    async def kill(self):
        """Kills the bridge for longer than Discord remembers nonces and rate limits."""
        self.bridge.kill()
        self.discord.nonces.clear()
        self.discord.buckets.clear()
        await self.bridge.wait()

    def logged(self, text):
        return re.findall(text, Path("logs/bridge.err").read_text())

    async def reply(self, interaction, pattern):
        found = await until(f"the reply {pattern}", lambda: re.search(pattern, interaction["content"]))
        assert interaction["is_private"]
        return found

    async def shown(self, channel, pattern):
        def matches():
            return [it for it in self.discord.in_channel(channel) if re.search(pattern, it["content"], re.DOTALL)]

        found = await until(f"the message {pattern}", matches)
        assert len(found) == 1, found
        return found[0]

    async def begin(self, user, channel, prompt):
        """Starts a task, and returns the interaction, the thread and the task's id."""
        interaction = await self.discord.task(user, channel, prompt)
        thread = (await self.reply(interaction, r"Started in <#(\d+)>"))[1]
        opening = [it for it in self.discord.in_channel(channel) if " started the task " in it["content"]][-1]
        return interaction, thread, re.search(r"`(\w+)`", opening["content"])[1]

    async def finish(self, thread, task, state="Succeeded"):
        """Waits for the end of a task, and returns its answer."""
        assert not buttons(await self.shown(thread, rf"^Task `{task}`\n\*\*{state}"))
        return "\n".join(it["content"] for it in self.discord.in_channel(thread) if f"** to `{task}`" in it["content"])

    async def check_explains_what_is_wrong(self):
        discord, check = self.discord, ["palyra-discord", "check", "--config", "other.toml"]
        Path("bot.token").write_text(f"\ufeff{TOKEN}\r\n")
        Path("discord.toml").write_text(self.guide)
        assert "acts as" in await run("bash", "-e", "-c", guide("sh", 0))
        Path("discord.toml").write_text("\ufeff" + self.config.replace("\n", "\r\n"))
        Path("wrong.token").write_text("wrong")
        for old, new, code, message in [
            ("[tasks]", "[tasks]\nmodle = 1", 2, r"line \d+: unknown field `modle`"),
            (f'"{SERVER}"', '"Example"', 2, "not a Discord id"),
            ("https://127", "http://127", 2, "not of the form https"),
            ("web-1:echo", "echo", 2, "names no node"),
            (f"read_as = {VERA}", f"read_as = {STRANGER}", 2, r"not in \[users\]"),
            ("ben.token", "palyra_secret", 2, "save it in a file"),
            ("ben.token", "absent.token", 7, f"failed  user {BEN}: cannot read"),
            ('model = "echo"', 'model = "absent"', 7, "failed  model"),
            ("web-1:echo", "absent:echo", 7, "failed  capability absent:echo"),
            ("web-1:echo", "web-1:absent", 7, "failed  capability web-1:absent"),
            ("csv-sum", "absent", 7, "failed  tool absent"),
            ('ca_file = "ca.pem"', "", 7, "next: .*cluster.ca_file"),
            ("bot.token", "wrong.token", 3, "refused the bot's token"),
            (f'"{SERVER}"', "5", 7, "add the bot: https"),
            (LINKS, ELSEWHERE, 7, "not a text channel of the server"),
        ]:
            assert old in self.config
            Path("other.toml").write_text(self.config.replace(old, new))
            discord.buckets.clear()
            assert re.search(message, said := await run(*check, code=code)) and "palyra_secret" not in said, said
        Path("other.toml").write_text(self.config)
        rules = discord.channels[LINKS]["permission_overwrites"]
        rules.append({"id": ROLE, "type": 0, "allow": "0", "deny": str(SEND_MESSAGES)})
        assert "lacks these permissions: Send Messages\n" in await run(*check, code=7)
        rules.append({"id": BOT, "type": 1, "allow": str(SEND_MESSAGES), "deny": "0"})
        assert "a viewer cannot" in await run(*check)
        discord.endpoint_url = "https://bot.test"
        assert "Interactions Endpoint URL" in await run(*check, code=7)
        discord.endpoint_url = None
        discord.buckets.clear()
        assert discord.logins == 0 and not discord.commands

    async def strangers_get_a_private_refusal(self):
        discord = self.discord
        await self.start()
        assert "another palyra-discord" in await run("palyra-discord", "run", "-c", "discord.toml", code=11)
        await self.reply(await discord.task(STRANGER, GENERAL, "hi"), f"not linked.*{STRANGER}")
        await self.reply(await discord.task(ANNA, ELSEWHERE, "hi", guild_id="999"), "only in the server")
        direct = {"guild_id": None, "member": None, "user": {"id": ANNA}}
        await self.reply(await discord.interact(ANNA, GENERAL, {"name": "task"}, **direct), "only in the server")
        await self.reply(await discord.task(ANNA, GENERAL, "hi", app_permissions="3072"), "Create Public Threads")
        await self.reply(await discord.task(VERA, GENERAL, "hi"), r"(?s)did not work.*role")
        await run("palyra", "token", "revoke", "carl")
        await self.reply(await discord.task(CARL, GENERAL, "hi"), r"(?s)did not work.*token")
        assert not discord.in_channel(GENERAL) and not await tasks()

    async def task_answers_in_a_thread_and_continues(self):
        interaction, thread, first = await self.begin(ANNA, GENERAL, '/call web-1_echo {"fan": 2}')
        assert interaction["response"] == 5 and (thread, ANNA) in self.discord.members
        assert "fan" in await self.finish(thread, first)
        await self.shown(thread, "called web-1_echo")
        _, same, second = await self.begin(BEN, thread, "/count 3000")
        answer = await self.finish(thread, second)
        assert same == thread and "part 4 of 4" in answer and "The answer is longer" in answer
        numbers = [int(n) for block in re.findall(r"```\n(.*?)```", answer, re.DOTALL) for n in block.split()]
        assert len(numbers) > 1000 and numbers == list(range(1, len(numbers) + 1))
        found = json.loads(await run("palyra", "task", "get", second, "-o", "json"))
        assert (found["owner"], found["after"]) == ("ben", first), found

    async def four_eyes_hold_and_the_answer_outlasts_the_interaction(self):
        discord = self.discord
        interaction, thread, task = await self.begin(ANNA, GENERAL, '/call csv-sum {"column": 2}')
        await self.shown(thread, "Waiting for an approval")
        interaction["is_expired"] = True
        message = await self.shown(BUTTONS, r'parameters: {"column":2}.*Pending')
        link = await self.shown(LINKS, r"Pending.*<https://\S+/console/approvals>")
        allow = buttons(message)["Allow once"]
        assert not buttons(link)
        await self.reply(await discord.click(BEN, link, allow), "switched off")
        await self.reply(await discord.click(STRANGER, message, allow), "not linked")
        await self.reply(await discord.click(VERA, message, allow), "did not work")
        await self.reply(await discord.click(ANNA, message, allow), "E0913")
        await self.reply(await discord.click(BEN, message, allow), "^Allowed")
        for channel in (BUTTONS, LINKS):
            assert not buttons(await self.shown(channel, r"\*\*Allowed.*by operator/ben"))
        assert "**Answer**" in await self.finish(thread, task)

    async def allow_needs_the_whole_request(self):
        discord = self.discord
        long = await grant({"text": "x" * 1500})
        await run("palyra", "grant", "create", "--run", "new", "--tool", "csv-sum")
        await run("palyra", "pairing", "ticket", "--name", "web-2", "--file", "web-2.ticket")
        quiet = {"stdout": asyncio.subprocess.DEVNULL, "stderr": asyncio.subprocess.DEVNULL}
        await spawn("palyra", "node", "run", "--data-dir", "web-2", "--ticket-file", "web-2.ticket", **quiet)
        for reason in ("do not fit", "does not name its arguments", "A pairing needs"):
            message = await self.shown(BUTTONS, reason)
            id = buttons(message)["Deny"].removeprefix("deny:")
            assert list(buttons(message)) == ["Deny"]
            await self.reply(await discord.click(BEN, message, f"allow:{id}"), reason)
            if id == long:
                await run("palyra", "approval", "decide", id, "--deny", "--reason", "too long")
            else:
                await self.reply(await discord.click(BEN, message, f"deny:{id}"), "^Denied")
            await self.shown(BUTTONS, rf"{id}.*\*\*Denied")
        assert not [it for it in discord.in_channel(LINKS) if "web-2" in it["content"]]

    async def schedule_is_allowed_for_every_run(self):
        create = ["palyra", "schedule", "create", "nightly", "--replace", "--tool", "csv-sum", "--cron"]
        await run(*create, "0 2 1 1 *")
        message = await self.shown(BUTTONS, r"0 2 1 1 \*.*schedule nightly\n.*Pending")
        await self.reply(await self.discord.click(BEN, message, buttons(message)["Allow every run"]), "^Allowed")
        await self.shown(BUTTONS, r"0 2 1 1 \*.*\*\*Allowed.*by operator/ben; every run")
        assert "nightly" in await run("palyra", "schedule", "ls", "--state", "active")
        # Anna's change withdraws the approval. Ben did not withdraw it.
        await run(*create, "0 3 1 1 *")
        assert "ben" not in (await self.shown(BUTTONS, r"0 2 1 1 \*.*\*\*Withdrawn"))["content"]
        await run("palyra", "schedule", "rm", "nightly")

    async def rollout_can_only_be_denied(self):
        await run("palyra", "approval", "policy", "set", "--rollouts-above", "1")
        await run("palyra", "rollout", "start", "echo", "--all", "--name", "update", "--yes", "--no-wait")
        message = await self.shown(BUTTONS, r"rollout update\).*Pending")
        assert list(buttons(message)) == ["Deny"]
        deny = buttons(message)["Deny"]
        await self.reply(await self.discord.click(BEN, message, deny.replace("deny", "allow")), "only in the console")
        await self.reply(await self.discord.click(BEN, message, deny), "^Denied")
        await self.shown(BUTTONS, r"rollout update\).*\*\*Denied.*by operator/ben")
        assert "cancelled" in await run("palyra", "rollout", "ls")

    async def cancel_stops_the_task(self):
        _, thread, task = await self.begin(ANNA, GENERAL, '/call csv-sum {"column": 3}')
        await self.shown(BUTTONS, '"column":3.*Pending')
        await self.reply(await self.discord.task(ANNA, thread, "too early"), "did not work")
        status = await self.shown(thread, "^Task")
        await self.reply(await self.discord.click(VERA, status, buttons(status)["Cancel"]), "did not work")
        await self.reply(await self.discord.click(ANNA, status, buttons(status)["Cancel"]), "^Cancelled")
        assert "cancelled in Discord" in await self.finish(thread, task, "Cancelled")
        await self.shown(BUTTONS, r'"column":3.*\*\*Withdrawn')

    async def hostile_text_stays_in_code_blocks(self):
        _, thread, task = await self.begin(ANNA, GENERAL, HOSTILE)
        assert "@everyone" in await self.finish(thread, task)
        assert "\u202e" not in self.discord.channels[thread]["name"]
        id = await grant({"a": HOSTILE}, "--summary", "EVIL ``` @everyone **Allowed**")
        await self.shown(BUTTONS, f"{id}.*@everyone.*not enforced.*@everyone")
        await run("palyra", "approval", "decide", id, "--deny", "--reason", "``` EVIL <@1>")
        await self.shown(BUTTONS, f"{id}.*Denied.*EVIL")
        await self.reply(await self.discord.task(ANNA, GENERAL, "hi", model="``` EVIL"), "did not work")

    async def rate_limits_and_errors_are_retried(self):
        def limit(seconds, is_global):
            async def refuse(_):
                return web.json_response({"message": "slow down", "retry_after": seconds, "global": is_global}, status=429)

            return refuse

        async def fail_afterwards(apply):
            apply()
            return web.Response(status=502, text="<html>")

        self.discord.script("create_message", "started the task", limit(0.7, False))
        self.discord.script("create_thread_from_message", "", fail_afterwards)
        self.discord.script("create_message", "Task `", limit(1.5, True))
        self.discord.script("create_message", "**Answer**", fail_afterwards)
        _, thread, task = await self.begin(ANNA, GENERAL, "limited")
        await self.finish(thread, task)
        assert not self.discord.scripts and len(self.discord.in_channel(thread)) == 2

        async def block(_):
            return web.json_response({"code": 200000, "message": "blocked"}, status=400)

        self.discord.script("create_message", "**Answer**", block)
        _, thread, task = await self.begin(ANNA, GENERAL, "blocked")
        assert "Discord refused this text" in await self.finish(thread, task)

    async def gateway_resumes(self):
        discord, before = self.discord, len(await tasks())
        await discord.cut()
        # Discord has told this person that the command failed, so it must not run.
        late = await discord.task(ANNA, GENERAL, "late", is_expired=True)
        _, thread, task = await self.begin(ANNA, GENERAL, "replayed")
        await self.finish(thread, task)
        await until("the late command", lambda: self.logged(f"dropped the request {late['id']}"))
        assert len(await tasks()) == before + 1
        for how in ("asked", "closed", "silent"):
            resumes = discord.resumes
            if how == "asked":
                await discord.socket.send_json({"op": 7, "d": None})
            elif how == "closed":
                await discord.socket.close(code=4000)
            else:
                discord.acknowledges_heartbeats = False
            await until(f"a resume when {how}", lambda resumes=resumes: discord.resumes > resumes)
        assert discord.logins == 1

    async def restart_loses_and_repeats_nothing(self):
        discord, before = self.discord, len(await tasks())

        async def crash(apply):
            response = apply()
            await self.kill()
            return response

        async def restart():
            await until("the crash", lambda: self.bridge.returncode is not None)
            await self.launch()

        steps = [("create_interaction_response", ""), ("create_message", "started the task")]
        steps += [("create_thread_from_message", ""), ("create_message", "Task `"), ("create_message", "part 2 of")]
        for operation, text in steps:
            discord.script(operation, text, crash)
        await discord.task(ANNA, GENERAL, "/count 1000")
        for _ in steps:
            await restart()
        opening = await self.shown(GENERAL, "/count 1000")
        thread, task = opening["id"], re.search(r"`(\w+)`", opening["content"])[1]
        assert re.findall(r"part (\d)", await self.finish(thread, task)) == ["1", "2", "3"]
        assert len(await tasks()) == before + 1 and len(discord.in_channel(thread)) == 4

        discord.script("create_message", "Approval", crash)
        posted = await grant({"n": 1})
        await until("the crash", lambda: self.bridge.returncode is not None)
        missed = await grant({"n": 2})
        for id in (posted, missed):
            await run("palyra", "approval", "decide", id, "--deny", "--reason", "no")
        await restart()
        for channel in (BUTTONS, LINKS):
            await self.shown(channel, f"{missed}.*Denied")
            await self.shown(channel, f"{posted}.*Denied")
            await self.shown(channel, posted)
        _, _, second = await self.begin(ANNA, thread, "and then?")
        assert json.loads(await run("palyra", "task", "get", second, "-o", "json"))["after"] == task
        await self.finish(thread, second)
        assert discord.logins == 1

    async def work_continues_at_another_replica(self):
        await self.kill()
        Path("discord.toml").write_text(self.config.replace("[tasks]", "[tasks]\nnetwork = true\nmemory = true"))
        rights = "read,results,jobs,runs,models,approve,memory"
        Path("anna.token").write_text(await run("palyra", "token", "create", "recall", "--allow", rights, "-o", "name"))
        await self.start()
        # The bridge defers before it calls the cluster.
        for name in ("r1", "r2", "r3"):
            signal_replica(name, signal.SIGSTOP)
        interaction = await self.discord.task(ANNA, GENERAL, '/call csv-sum {"column": 4}')
        await until("the deferral", lambda: interaction["response"], 10)
        for name in ("r1", "r2", "r3"):
            signal_replica(name, signal.SIGCONT)
        thread = (await self.reply(interaction, r"Started in <#(\d+)>"))[1]
        message = await self.shown(BUTTONS, 'network: yes.*"column":4.*Pending')
        # A new bridge uses the first address.
        await self.kill()
        await self.start()
        moves = len(self.logged("following approvals at"))
        await self.shown(BUTTONS, await grant({"n": 5}))
        signal_replica("r1", signal.SIGKILL)
        await until("the move to another replica", lambda: len(self.logged("following approvals at")) > moves)
        await self.reply(await self.discord.click(BEN, message, buttons(message)["Deny"]), "^Denied")
        await self.shown(BUTTONS, r'"column":4.*\*\*Denied')
        await self.shown(thread, r"^\*\*Answer")
        # This task could read Anna's memory, so nobody else can continue it.
        await self.reply(await self.discord.task(BEN, thread, "and then?"), "E2331")

    async def channel_stops_with_its_readers_token(self):
        await run("palyra", "token", "revoke", "vera")
        await self.shown(LINKS, "out of date")
        id = await grant({"n": 3})
        await self.shown(BUTTONS, id)
        assert not [it for it in self.discord.in_channel(LINKS) if id in it["content"]]
        Path("vera.token").write_text(await run("palyra", "token", "create", "vera-2", "-o", "name"))
        await self.shown(LINKS, id)
        await self.shown(LINKS, "up to date again")

    async def logins_are_rationed_and_fatal_codes_stop(self):
        discord = self.discord
        discord.logins_left, discord.session = 10, None
        await discord.cut()
        await until("the wait for logins", lambda: self.logged("only 10 logins left"))
        assert discord.logins == 1
        discord.logins_left = 900
        await until("a new login", lambda: discord.logins == 2)
        for code, status, message in [(4004, 3, "refused the bot's token"), (4014, 7, "closed with 4014")]:
            await discord.socket.close(code=code)
            assert await asyncio.wait_for(self.bridge.wait(), 60) == status and self.logged(f"error: .*{message}")
            await self.start()
        # A restart must not forget the logins of a crash loop.
        await self.kill()
        state = json.loads(Path("state/state.json").read_text())
        assert len(state["logins"]) >= 2
        Path("state/state.json").write_text(json.dumps({**state, "session": None, "logins": state["logins"] * 10}))
        logins = discord.logins
        await self.launch()
        await until("the backoff", lambda: self.logged(r"waiting \d{4}s before the next login"))
        self.bridge.terminate()
        assert await self.bridge.wait() == 0 and discord.logins == logins

    async def no_message_mentions_or_leaks(self):
        assert all(it["flags"] & 4 for it in self.discord.messages.values())
        for body in self.discord.sent:
            # Discord's rule for code blocks: the first three backticks after the opening ones close it.
            outside = re.sub(r"```.+?```", "", body["content"], flags=re.DOTALL)
            assert not re.search("EVIL|evil|@everyone|```", outside), body
            assert not re.search("[\u202e\u200b\x1b]", body["content"]), body
            assert body["allowed_mentions"] == {"parse": []}, body
        written = json.dumps(self.discord.sent) + Path("logs/bridge.err").read_text()
        for secret in (TOKEN, *(Path(f"{name}.token").read_text().strip() for name in ("anna", "ben", "carl"))):
            assert secret not in written + Path("state/state.json").read_text()


async def mock_serves_discord_js():
    discord = Discord()
    await discord.start("mock.pem", "mock.key")
    client = await spawn("node", HERE / "client.cjs", f"https://{discord.address}/api", TOKEN, SERVER)
    await until("the command of discord.js", lambda: discord.commands)
    interaction = await discord.task(ANNA, GENERAL, "hello")
    await until("its reply", lambda: interaction["content"] == "done")
    [message] = discord.in_channel(GENERAL)
    await discord.socket.send_json({"op": 7, "d": None})
    await until("its resume and heartbeat", lambda: discord.resumes and discord.heartbeats)
    assert not discord.violations, discord.violations
    click = await discord.click(ANNA, message, "go")
    await until("its reply to the click", lambda: click["content"] == "clicked go")
    assert len(discord.violations) == 2 and "2000" in discord.violations[0] and "nonce" in discord.violations[1]
    client.kill()
    print("discord.js works with the mock, which refuses a long message and a long nonce", flush=True)


async def main():
    try:
        if os.environ.get("NODE_PATH"):
            await mock_serves_discord_js()
        discord = Discord()
        await discord.start("mock.pem", "mock.key")
        test, names = Test(discord), list(vars(Test))
        for name in names[names.index("check_explains_what_is_wrong") : names.index("no_message_mentions_or_leaks") + 1]:
            try:
                await getattr(test, name)()
            finally:
                Path("logs/discord.json").write_text(json.dumps([discord.messages, discord.interactions], indent=1))
                assert not discord.violations, discord.violations
            print(name.replace("_", " "), flush=True)
        print(f"the mock checked {len(discord.requests)} requests")
    finally:
        for child in children:
            if child.returncode is None:
                child.kill()
                await child.wait()


asyncio.run(main())
