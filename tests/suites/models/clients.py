"""The packages `openai` and `langchain-openai`, unchanged. The argument names the part to run."""

import os
import select
import signal
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import TestCase
from urllib.parse import urlsplit

import openai
from cluster import REPLICAS, TLS, asking, palyra, until
from langchain_openai import ChatOpenAI, OpenAIEmbeddings

VIA_PROXY = {"base_url": os.environ["PROXY"], "api_key": "any", "max_retries": 0}
FUNCTION = {"name": "add", "description": "Adds.", "parameters": {"type": "object", "properties": {}}}
CALL = '/call add {"a": 1}'
proxy, raises = openai.OpenAI(**VIA_PROXY), TestCase().assertRaises


def official(client):
    assert "echo" in [model.id for model in client.models.list()]
    assert client.models.retrieve("org/echo").owned_by == "trial"
    assert client.chat.completions.create(model="echo", messages=asking("a b")).usage.total_tokens == 4
    tools = [{"type": "function", "function": FUNCTION}]
    with client.chat.completions.stream(model="echo", messages=asking(CALL), tools=tools) as stream:
        function = stream.get_final_completion().choices[0].message.tool_calls[0].function
    assert (function.name, function.arguments) == ("add", '{"a": 1}')
    with client.responses.stream(model="echo", input=CALL, tools=[{"type": "function", **FUNCTION}]) as stream:
        (call,) = stream.get_final_response().output
    result = {"type": "function_call_output", "call_id": call.call_id, "output": "it is 1"}
    assert client.responses.create(model="echo", input=[*asking(CALL), call, result]).output_text == "it is 1"
    with client.responses.stream(model="echo", input="a b") as stream:
        assert [event.delta for event in stream if event.type == "response.output_text.delta"] == ["a ", "b"]
    vectors = [item.embedding for item in client.embeddings.create(model="echo", input=["a", "a", "b"]).data]
    assert vectors[0] == vectors[1] != vectors[2] and sum(vectors[0]) == 1
    raises(openai.NotFoundError, client.responses.create, model="absent", input="a")
    raises(openai.BadRequestError, client.responses.create, model="echo", input="a", previous_response_id="x")
    raises(openai.APIError, list, client.responses.create(model="echo", input="/break 1", stream=True))
    raises(openai.APIError, list, client.chat.completions.create(model="echo", messages=asking("/break 1"), stream=True))
    palyra("budget", "set", "none", "--requests", "0", "--per", "day")
    raises(openai.RateLimitError, client.embeddings.create, model="echo", input="a")
    palyra("budget", "rm", "none")


def conformance():
    official(proxy)
    http = openai.DefaultHttpxClient(verify=TLS)
    official(openai.OpenAI(base_url=REPLICAS[1], api_key=os.environ["TOKEN"], http_client=http))
    for responses in [False, True]:
        model = ChatOpenAI(model="echo", use_responses_api=responses, **VIA_PROXY)
        assert model.invoke("a b").text == "".join(chunk.text for chunk in model.stream("a b")) == "a b"
        first, *rest = model.bind_tools([FUNCTION]).stream(CALL)
        assert sum(rest, first).tool_calls[0]["args"] == {"a": 1}
    assert len(OpenAIEmbeddings(model="echo", check_embedding_ctx_length=False, **VIA_PROXY).embed_query("a")) == 16


def kill(replica, how=signal.SIGKILL):
    process = os.pidfd_open(int(Path(f"r{replica}.pid").read_text().split()[0]))
    signal.pidfd_send_signal(process, how)
    assert select.select([process], [], [], 180)[0], "the replica does not end"


def served_by():
    return proxy.responses.with_raw_response.create(model="echo", input="a").headers["palyra-served-by"]


def relaying():
    for number, url in enumerate(map(urlsplit, REPLICAS), 1):
        if b"\npalyra_model_calls 1\n" in urllib.request.urlopen(f"http://{url.hostname}:{url.port + 5}/metrics").read():
            return number


def killed_between():
    kill(victim := served_by())
    assert ChatOpenAI(model="echo", **VIA_PROXY).invoke("still here").text == "still here"
    assert served_by() != victim


def killed_before_the_first_byte():
    answer = ThreadPoolExecutor().submit(ChatOpenAI(model="echo", **VIA_PROXY).invoke, "/count 3\n/slow 2500")
    kill(until(relaying))
    assert answer.result().text == "1 2 3 "


def killed_after_a_keep_alive():
    stream = proxy.chat.completions.create(model="echo", messages=asking("/count 1\n/slow 9000"), stream=True)
    kill(stream.response.headers["palyra-served-by"])
    assert "".join(chunk.choices[0].delta.content or "" for chunk in stream) == "1 "


def killed_in_a_stream():
    stream = proxy.chat.completions.create(model="echo", messages=asking("/count 9999\n/slow 100"), stream=True)
    next(stream)
    kill(victim := stream.response.headers["palyra-served-by"])
    raises(openai.APIError, list, stream)
    assert served_by() != victim


def stopped_in_a_stream():
    stream = proxy.chat.completions.create(model="echo", messages=asking("/count 9999\n/slow 100"), stream=True)
    kill(stream.response.headers["palyra-served-by"], signal.SIGTERM)
    raises(openai.APIError, list, stream)
    (row,) = until(lambda: palyra("search", stream.response.headers["x-request-id"])["items"])
    assert row["detail"]["outcome"] == "failed", row


def local_model():
    answer = proxy.responses.create(model="smol", input="What is the capital of France?", temperature=0, max_output_tokens=12)
    print(f"{answer.output_text!r}: {answer.usage.input_tokens} + {answer.usage.output_tokens} tokens")
    assert "Paris" in answer.output_text and answer.status == "incomplete"


globals()[sys.argv[1]]()
