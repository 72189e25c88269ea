/** Addresses, certificates, and the options of a gRPC channel. */

import { existsSync, readFileSync } from "node:fs";
import { isIP } from "node:net";
import { join } from "node:path";
import { checkServerIdentity } from "node:tls";
import * as grpc from "@grpc/grpc-js";
import { Failure } from "../model/errors.js";
import type { Certificates, ClientOptions } from "../model/options.js";
import { MAX_MESSAGE_BYTES } from "./methods.js";

const OPTIONS: grpc.ChannelOptions = {
  "grpc.max_receive_message_length": MAX_MESSAGE_BYTES,
  // Only this package knows what is safe to send again.
  "grpc.enable_retries": 0,
  "grpc.service_config_disable_resolution": 1,
  "grpc.enable_http_proxy": 0,
  "grpc.enable_channelz": 0,
  // A new channel must not inherit the reconnect delay of another.
  "grpc.use_local_subchannel_pool": 1,
  "grpc.keepalive_time_ms": 10_000,
  // The default of 64 KiB would throttle scans on a long link.
  "grpc-node.flow_control_window": 4 << 20,
};

/** Each string may list several addresses. Throws `TypeError` unless all are HOST:PORT. */
export function parseEndpoints(endpoints: string | readonly string[]): string[] {
  const typed = [endpoints]
    .flat()
    .join(",")
    .match(/[^\s,]+/g);
  if (!typed) throw new TypeError("no address is given; pass one such as 127.0.0.1:7001");
  return typed.map((text) => {
    const address = text.replace(/^http:\/\/|\/$/g, "");
    const port = Number(/^(?:\[[^\]]+\]|[\w.-]+):(\d+)$/.exec(address)?.[1]);
    if (port >= 1 && port <= 65_535) return address;
    throw new TypeError(`"${text}" is not HOST:PORT; pass an address such as 127.0.0.1:7001`);
  });
}

export function openChannel(address: string, certs: ClientOptions["certs"]): grpc.Client {
  const target = `dns:${address}`;
  if (certs === undefined)
    return new grpc.Client(target, grpc.credentials.createInsecure(), OPTIONS);
  const host = address.replace(/^\[|\]?:\d+$/g, "");
  const options = { ...OPTIONS };
  if (isIP(host)) {
    // TLS allows no IP address as the server's name. The certificate must still match `host`.
    options["grpc.ssl_target_name_override"] = "calamus.invalid";
  }
  return new grpc.Client(target, credentialsFor(host, certs), options);
}

function credentialsFor(host: string, certs: string | Certificates): grpc.ChannelCredentials {
  try {
    const { ca, cert, key } = typeof certs === "string" ? readCertificates(certs) : certs;
    const authority = Buffer.from(ca);
    if (!authority.includes("-----BEGIN ")) throw new Error("the authority is not in PEM");
    const ownKey = key ? Buffer.from(key) : null;
    const ownChain = cert ? Buffer.from(cert) : null;
    return grpc.credentials.createSsl(authority, ownKey, ownChain, {
      checkServerIdentity: (_, presented) => checkServerIdentity(host, presented),
    });
  } catch (cause) {
    const message = `cannot use the certificates: ${cause}; check the option \`certs\``;
    throw new Failure("bad_certificate", message, { cause });
  }
}

function readCertificates(directory: string): Certificates {
  const read = (name: string) => readFileSync(join(directory, name));
  const ca = read("ca.crt");
  if (!existsSync(join(directory, "tls.crt"))) return { ca };
  return { ca, cert: read("tls.crt"), key: read("tls.key") };
}
