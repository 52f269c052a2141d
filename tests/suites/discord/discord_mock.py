"""A mock of Discord on loopback: the HTTP API and a gateway that a test scripts.

Each request is checked against openapi.json and against the stricter limits of Discord's manual. A request that breaks
a rule is refused and listed in `violations`. Responses have only the fields that clients need.
"""

import asyncio
import itertools
import json
import re
import ssl
import time
from pathlib import Path

from aiohttp import web
from jsonschema import Draft202012Validator

SPEC = json.loads(Path(__file__).with_name("openapi.json").read_text())
TOKEN = "MTAw.mock.token"
SERVER, APPLICATION, BOT, ROLE = (f"10000000000000000{n}" for n in range(1, 5))
GENERAL, BUTTONS, LINKS, ELSEWHERE = (f"20000000000000000{n}" for n in range(1, 5))
EPHEMERAL, SEND_MESSAGES = 1 << 6, 1 << 11
PERMISSIONS = 1 << 10 | SEND_MESSAGES | 1 << 16 | 1 << 35 | 1 << 38
BUCKET, WINDOW = 5, 1.0


class Refusal(Exception):
    def __init__(self, status, code, message):
        self.response = web.json_response({"code": code, "message": message}, status=status)


def validate(schema, value):
    validator = Draft202012Validator({**schema, "components": SPEC["components"]})
    for error in validator.iter_errors(value):
        raise ValueError(f"{error.json_path}: {error.message[-200:]}")


def check_message(body):
    """Applies the limits that the manual has and the description lacks."""
    if not 0 < len((body.get("content") or "").strip()) <= 2000:
        raise ValueError("content must have 1 to 2000 characters")
    rows = body.get("components") or []
    ids = [button.get("custom_id") for row in rows for button in row["components"]]
    if len(rows) > 5 or None in ids or len(set(ids)) < len(ids):
        raise ValueError("a message has at most 5 rows, and each button needs its own custom_id")


class Discord:
    def __init__(self):
        self.violations, self.requests, self.sent = [], [], []
        self.messages, self.nonces, self.commands, self.interactions, self.members = {}, {}, {}, {}, []
        self.channels = {
            id: {"id": id, "type": 0, "name": name, "guild_id": SERVER, "permission_overwrites": []}
            for id, name in [(GENERAL, "general"), (BUTTONS, "approvals"), (LINKS, "links"), (ELSEWHERE, "other")]
        }
        self.channels[ELSEWHERE]["guild_id"] = "999"
        self.endpoint_url, self.logins_left, self.acknowledges_heartbeats = None, 1000, True
        self.buckets, self.blocked, self.scripts = {}, {}, []
        self.socket = self.transport = self.session = None
        self.events, self.logins, self.resumes, self.heartbeats = [], 0, 0, 0
        self.counter = itertools.count()

    async def start(self, certificate, key):
        app = web.Application()
        app.router.add_get("/{kind:gateway|resume}{slash:/?}", self.gateway)
        app.router.add_route("*", "/api/v10{path:/.*}", self.handle)
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        tls.load_cert_chain(certificate, key)
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        self.address = f"127.0.0.1:{runner.addresses[0][1]}"

    def new_id(self):
        return str((int(time.time() * 1000) - 1420070400000) << 22 | next(self.counter))

    def in_channel(self, channel):
        return [message for message in self.messages.values() if message["channel_id"] == channel]

    def script(self, operation, text, action):
        """Has `action(apply)` serve the next such request that contains `text`. `apply()` serves it as usual."""
        self.scripts.append((operation, text, action))

    # The HTTP API.

    async def handle(self, request):
        try:
            name, ids, body = await self.check(request)
            self.requests.append(name)
            route = (request.method, ids.get("channel_id") or request.path)
            headers = self.count(route, "Authorization" in request.headers)

            def apply():
                answer = getattr(self, name)(body, **ids, **request.query)
                return web.Response(status=204) if answer is None else web.json_response(answer, headers=headers)

            for script in self.scripts:
                if script[0] == name and script[1] in json.dumps(body):
                    self.scripts.remove(script)
                    response = await script[2](apply)
                    if response.status == 429:
                        limit = json.loads(response.text)
                        # Other requests may be on their way when a global limit begins.
                        begin = time.monotonic() + limit["global"]
                        self.blocked["all" if limit["global"] else route] = (begin, time.monotonic() + limit["retry_after"])
                    return response
            return apply()
        except ValueError as error:
            self.violations.append(f"{request.method} {request.path}: {error}")
            return Refusal(400, 50035, "Invalid Form Body").response
        except Refusal as refusal:
            return refusal.response

    async def check(self, request):
        for template, methods in SPEC["paths"].items():
            match = re.fullmatch(re.sub(r"{(\w+)}", r"(?P<\1>[^/]+)", template), request.match_info["path"])
            if match and request.method.lower() in methods:
                operation = methods[request.method.lower()]
                break
        else:
            raise ValueError("no such operation")
        if not re.match(r"DiscordBot \(\S+, \S+\)", request.headers.get("User-Agent", "")):
            raise ValueError("the User-Agent has the wrong form")
        if {} not in operation["security"] and request.headers.get("Authorization") != f"Bot {TOKEN}":
            raise Refusal(401, 0, "401: Unauthorized")
        schemas = {it["name"]: it["schema"] for it in operation["parameters"]}
        for name, value in {**match.groupdict(), **request.query}.items():
            if name not in schemas:
                raise ValueError(f"unknown parameter {name}")
            validate(schemas[name], json.loads(value) if schemas[name].get("type") in ("integer", "boolean") else value)
        body = None
        if operation["body"]:
            if request.content_type != "application/json":
                raise ValueError("the body is not JSON")
            body = await request.json()
            validate(operation["body"], body)
        return operation["operationId"], match.groupdict(), body

    def count(self, route, is_bot):
        now = time.monotonic()
        for key in [route, "all"] if is_bot else [route]:
            begin, end = self.blocked.get(key, (0, 0))
            if begin <= now < end:
                raise ValueError("it came before retry_after had passed")
        used, reset = self.buckets.get(route, (0, 0))
        used, reset = (used + 1, reset) if now < reset else (1, now + WINDOW)
        self.buckets[route] = (used, reset)
        if used > BUCKET:
            raise ValueError("it came although X-RateLimit-Remaining was 0")
        limit = {"Limit": BUCKET, "Remaining": BUCKET - used, "Reset-After": f"{reset - now + 0.001:.3f}", "Bucket": route[0]}
        return {f"X-RateLimit-{name}": str(value) for name, value in limit.items()}

    def get_my_application(self, _):
        return {"id": APPLICATION, "interactions_endpoint_url": self.endpoint_url}

    def get_my_user(self, _):
        return {"id": BOT, "username": "palyra", "discriminator": "0", "bot": True}

    def get_bot_gateway(self, _):
        limit = {"total": 1000, "remaining": self.logins_left, "reset_after": 1000, "max_concurrency": 1}
        return {"url": f"wss://{self.address}/gateway", "shards": 1, "session_start_limit": limit}

    def get_guild(self, _, guild_id):
        if guild_id != SERVER:
            raise Refusal(404, 10004, "Unknown Guild")
        roles = [{"id": SERVER, "permissions": "0"}, {"id": ROLE, "permissions": str(PERMISSIONS)}]
        return {"id": SERVER, "name": "Example", "roles": roles}

    def get_guild_member(self, _, guild_id, user_id):
        return {"user": {"id": user_id}, "roles": [ROLE]}

    def get_channel(self, _, channel_id):
        if channel_id not in self.channels:
            raise Refusal(404, 10003, "Unknown Channel")
        return self.channels[channel_id]

    def create_guild_application_command(self, body, application_id, guild_id):
        if guild_id != SERVER or application_id != APPLICATION:
            raise Refusal(403, 50001, "Missing Access")
        for part in [body, *body.get("options", [])]:
            if not re.fullmatch(r"[-_a-z0-9]{1,32}", part["name"]) or not 0 < len(part["description"]) <= 100:
                raise ValueError("a name must be lower case, and a description has 1 to 100 characters")
        self.commands[body["name"]] = body
        return {**body, "id": self.new_id(), "application_id": APPLICATION, "guild_id": SERVER}

    def list_messages(self, _, channel_id, after="0", limit="50"):
        return [it for it in self.in_channel(channel_id) if int(it["id"]) > int(after)][: int(limit)][::-1]

    def create_message(self, body, channel_id):
        self.get_channel(None, channel_id)
        check_message(body)
        self.sent.append(body)
        if body.get("enforce_nonce") and body.get("nonce") in self.nonces:
            return self.nonces[body["nonce"]]
        message = {**body, "id": self.new_id(), "type": 0, "channel_id": channel_id, "author": self.get_my_user(None)}
        self.messages[message["id"]] = self.nonces[message.pop("nonce", None)] = message
        return message

    def update_message(self, body, channel_id, message_id):
        if self.messages.get(message_id, {}).get("channel_id") != channel_id:
            raise Refusal(404, 10008, "Unknown Message")
        check_message(body)
        self.sent.append(body)
        self.messages[message_id].update(body)
        return self.messages[message_id]

    def create_thread_from_message(self, body, channel_id, message_id):
        if self.channels[channel_id]["type"] != 0 or self.messages[message_id]["channel_id"] != channel_id:
            raise ValueError("a thread needs a message in a text channel")
        if message_id in self.channels:
            raise Refusal(400, 160004, "A thread has already been created for this message")
        self.channels[message_id] = {**body, "id": message_id, "type": 11, "guild_id": SERVER, "parent_id": channel_id}
        return self.channels[message_id]

    def add_thread_member(self, _, channel_id, user_id):
        self.members.append((channel_id, user_id))

    def create_interaction_response(self, body, interaction_id, interaction_token, **_):
        it, data = self.interactions.get(interaction_token), body.get("data") or {}
        if not it or it["id"] != interaction_id or it["is_expired"]:
            raise Refusal(404, 10062, "Unknown interaction")
        if it["response"]:
            raise Refusal(400, 40060, "Interaction has already been acknowledged")
        if body["type"] == 4:
            check_message(data)
            self.sent.append(data)
        elif data.get("flags", 0) & ~EPHEMERAL:
            raise ValueError("a deferred response takes only the flag EPHEMERAL")
        it.update(response=body["type"], is_private=bool(data.get("flags", 0) & EPHEMERAL), content=data.get("content", ""))

    def update_original_webhook_message(self, body, webhook_id, webhook_token):
        it = self.interactions.get(webhook_token)
        if webhook_id != APPLICATION or not it or not it["response"]:
            raise Refusal(404, 10015, "Unknown Webhook")
        if it["is_expired"]:
            raise Refusal(401, 50027, "Invalid Webhook Token")
        check_message(body)
        self.sent.append(body)
        it["content"] = body["content"]
        return {**body, "id": it["id"], "type": 20, "channel_id": it["channel"], "author": self.get_my_user(None)}

    # The gateway.

    async def gateway(self, request):
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        if dict(request.query) != {"v": "10", "encoding": "json"}:
            self.violations.append(f"the gateway's query is {request.query_string}")
        await socket.send_json({"op": 10, "d": {"heartbeat_interval": 3000}})
        async for frame in socket:
            if frame.type == web.WSMsgType.TEXT:
                await self.receive(request, socket, **json.loads(frame.data))
        if self.socket is socket:
            self.socket = None
        return socket

    async def receive(self, request, socket, op, d):
        if op == 1:
            self.heartbeats += 1
            if self.acknowledges_heartbeats:
                await socket.send_json({"op": 11})
        elif op not in (2, 6):
            self.violations.append(f"the gateway got the opcode {op}")
        elif d["token"].removeprefix("Bot ") != TOKEN:
            await socket.close(code=4004)
        elif op == 2:
            if d["intents"] & (1 << 1 | 1 << 8 | 1 << 15) or set(d["properties"]) != {"os", "browser", "device"}:
                self.violations.append(f"a login with privileged intents or wrong properties: {d}")
            self.logins, self.session, self.events = self.logins + 1, self.new_id(), []
            self.socket, self.transport = socket, request.transport
            await self.dispatch("READY", {
                "v": 10, "user": self.get_my_user(None), "guilds": [], "application": {"id": APPLICATION, "flags": 0},
                "session_id": self.session, "resume_gateway_url": f"wss://{self.address}/resume",
            })
        elif d["session_id"] != self.session:
            await socket.send_json({"op": 9, "d": False})
        else:
            if request.match_info["kind"] != "resume" or d["seq"] > len(self.events):
                self.violations.append(f"a resume at {request.path} after {d['seq']} of {len(self.events)} events")
            for event in self.events[d["seq"] :]:
                await socket.send_json(event)
            self.socket, self.transport, self.acknowledges_heartbeats = socket, request.transport, True
            await self.dispatch("RESUMED", {})
            self.resumes += 1

    async def dispatch(self, kind, data):
        self.events.append({"op": 0, "t": kind, "s": len(self.events) + 1, "d": data})
        if self.socket is not None and not self.transport.is_closing():
            await self.socket.send_json(self.events[-1])

    async def cut(self):
        """Breaks the connection without a close frame."""
        self.socket = None
        self.transport.abort()
        await asyncio.sleep(0)

    async def interact(self, user, channel, data, /, is_expired=False, **changes):
        """Sends a command or a click, and returns a record that fills with the bot's response."""
        id = self.new_id()
        it = {"id": id, "channel": channel, "response": None, "content": "", "is_expired": is_expired}
        self.interactions[f"token-{id}"] = it
        person = {"id": user, "username": "person", "discriminator": "0"}
        event = {
            "id": id, "application_id": APPLICATION, "type": 3 if "custom_id" in data else 2, "data": data,
            "token": f"token-{id}", "version": 1, "guild_id": SERVER, "channel_id": channel,
            "channel": self.channels[channel], "member": {"user": person, "roles": [], "permissions": "0"},
            "app_permissions": str(PERMISSIONS), "entitlements": [], "authorizing_integration_owners": {}, **changes,
        }
        await self.dispatch("INTERACTION_CREATE", {key: value for key, value in event.items() if value is not None})
        return it

    async def task(self, user, channel, prompt, model=None, **changes):
        options = [{"type": 3, "name": k, "value": v} for k, v in [("prompt", prompt), ("model", model)] if v]
        assert {it["name"] for it in options} <= {it["name"] for it in self.commands["task"]["options"]}
        return await self.interact(user, channel, {"id": "1", "type": 1, "name": "task", "options": options}, **changes)

    async def click(self, user, message, custom_id):
        data = {"component_type": 2, "custom_id": custom_id}
        return await self.interact(user, message["channel_id"], data, message=message)
