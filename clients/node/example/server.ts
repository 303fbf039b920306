// Counts the visits of each user. Any number of these processes share the sessions, the counters and the limit on logins.

import express from "express";
import session from "express-session";
import { RateLimiterRes } from "rate-limiter-flexible";
import { connect } from "rushkv";
import { RushKVStore } from "rushkv/express-session";
import { RateLimiterRushKV } from "rushkv/rate-limiter";

declare module "express-session" {
  interface SessionData {
    user: string;
  }
}

const secret = process.env.SESSION_SECRET;
if (!secret) throw new Error("set SESSION_SECRET to a long random text");

const kv = connect();
const logins = new RateLimiterRushKV({ storeClient: kv, keyPrefix: "logins", points: 5, duration: 60 });
const app = express();
app.use(session({ store: new RushKVStore({ client: kv }), secret, resave: false, saveUninitialized: false }));

// A real application would check a password, and regenerate the session.
app.post("/login", async (request, response) => {
  const user = String(request.query.user);
  try {
    await logins.consume(user);
  } catch (error) {
    if (error instanceof RateLimiterRes) return response.sendStatus(429);
    throw error;
  }
  request.session.user = user;
  return response.end();
});

app.get("/", async ({ session: { user } }, response) => {
  if (!user) return response.sendStatus(401);
  return response.json({ user, visits: Number(await kv.add(`visits/${user}`)) });
});

app.post("/logout", (request, response, next) => {
  request.session.destroy((error: unknown) => (error ? next(error) : response.end()));
});

app.listen(Number(process.env.PORT ?? 3000), "127.0.0.1");
