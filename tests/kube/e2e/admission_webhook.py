"""An admission webhook that behaves like a managed platform. It runs in a pod, with `python -c`.

It rejects pods that name a user ID and assigns its own, rejects disruption budgets, and changes
the resources and the environment in StatefulSets.
"""

import base64
import json
import ssl
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

UID = 1_000_680_000


def mutate(kind, spec):
    """Change `spec` in place. Return the reason to reject the object, if there is one."""
    if kind == "PodDisruptionBudget":
        return "disruption budgets are forbidden"
    if kind == "Pod":
        context = spec.setdefault("securityContext", {})
        if {"runAsUser", "runAsGroup", "fsGroup"} & context.keys():
            return "the user ID is outside the namespace's range"
        context |= {"runAsUser": UID, "fsGroup": UID}
        return None
    container = spec["template"]["spec"]["containers"][0]
    container["resources"]["requests"] |= {"ephemeral-storage": "100Mi", "cpu": "60m"}
    variables = container.setdefault("env", [])
    if all(each["name"] != "PLATFORM" for each in variables):
        variables.insert(0, {"name": "PLATFORM", "value": "managed"})
    return None


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        request = review.pop("request")
        spec = request["object"]["spec"]
        response = review["response"] = {"uid": request["uid"]}
        if reason := mutate(request["kind"]["kind"], spec):
            response |= {"allowed": False, "status": {"code": 403, "message": reason}}
        else:
            patch = json.dumps([{"op": "replace", "path": "/spec", "value": spec}])
            encoded = base64.b64encode(patch.encode()).decode()
            response |= {"allowed": True, "patchType": "JSONPatch", "patch": encoded}
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("/tls/tls.crt", "/tls/tls.key")
    server = ThreadingHTTPServer(("", 8443), Handler)
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    server.serve_forever()
