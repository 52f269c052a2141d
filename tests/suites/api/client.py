"""Lists nodes and invokes one, through the client that was generated from /openapi.json."""

import os
import ssl
import sys
import uuid

from palyra_api import AuthenticatedClient
from palyra_api.api.dispatch import dispatch_invoke
from palyra_api.api.fleet import fleet_get_node, fleet_list_nodes
from palyra_api.models import DispatchInvokeRequest

url, roots = sys.argv[1:]
client = AuthenticatedClient(url, token=os.environ["PALYRA_TOKEN"], verify_ssl=ssl.create_default_context(cafile=roots))

(node,) = fleet_list_nodes.sync(client=client, limit=10).nodes
payload = {"greeting": ["héllo", 1]}
request = DispatchInvokeRequest(device_id=node.device_id, capability="echo", payload=payload, wait_ms=30_000)
job = dispatch_invoke.sync(client=client, body=request, idempotency_key=str(uuid.uuid4())).dispatch
assert (job.state, job.result) == ("succeeded", payload), job
assert fleet_get_node.sync("nobody", client=client).code == "E1016"
print(f"the generated client listed {node.name} and invoked echo: {job.state} {job.result}")
