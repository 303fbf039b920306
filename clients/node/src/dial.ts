/** Opens sockets to nodes, and verifies their certificates. */

import { createHash, type X509Certificate } from "node:crypto";
import { once } from "node:events";
import * as net from "node:net";
import * as tls from "node:tls";
import { splitAddress, type Trust } from "./settings.ts";

const CONNECT_TIMEOUT = 5000;

export async function dial(address: string, trust: Trust | undefined): Promise<net.Socket> {
  const target = splitAddress(address);
  if (!trust) return established(net.connect(target), "connect");
  const options: tls.ConnectionOptions = {
    ...target,
    ...(net.isIP(target.host) ? {} : { servername: target.host }),
    minVersion: "TLSv1.3",
    ALPNProtocols: ["h2"],
  };
  const ca = trust.certificates ?? (trust.hash && (await findAuthority(options, trust.hash)));
  // Without this option, NODE_TLS_REJECT_UNAUTHORIZED could turn the verification off.
  const socket = await established(tls.connect({ ...options, ca, rejectUnauthorized: true }), "secureConnect");
  trust.certificates = ca;
  return socket;
}

/** Returns the certificate with this hash from a connection that carries no data. Anyone can send it, so this proves nothing. */
async function findAuthority(options: tls.ConnectionOptions, hash: string): Promise<string> {
  const socket = await established(tls.connect({ ...options, rejectUnauthorized: false }), "secureConnect");
  let certificate = socket.getPeerX509Certificate()?.issuerCertificate;
  socket.destroy();
  while (certificate && hashOf(certificate) !== hash) certificate = certificate.issuerCertificate;
  if (!certificate) throw new Error("its certificate authority is not the one in the URL; is this another cluster?");
  return certificate.toString();
}

function hashOf({ publicKey }: X509Certificate): string {
  return createHash("sha256")
    .update(publicKey.export({ type: "spki", format: "der" }))
    .digest("hex");
}

async function established<S extends net.Socket>(socket: S, event: string): Promise<S> {
  // The timer of the waiting call keeps the process alive.
  socket.setNoDelay().unref();
  const timer = setTimeout(() => socket.destroy(new Error("connecting has timed out")), CONNECT_TIMEOUT).unref();
  try {
    await once(socket, event);
    return socket;
  } finally {
    clearTimeout(timer);
  }
}
