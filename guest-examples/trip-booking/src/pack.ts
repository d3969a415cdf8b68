// Books a hotel and a flight, and charges for them. If a step fails or the run is cancelled, it undoes them all.
import { type Context, connector } from "forebay-sdk";

type Trip = { hotel: object; flight: object; payment: object };
type Order = { service: string; path: string };

async function book(ctx: Context) {
  const trip = ctx.event.json<Trip>();
  const id = crypto.randomUUID();
  const attempted: Order[] = [];
  const place = (service: string, path: string, json: object) => {
    // Note it first, because a request can take effect although its step fails.
    attempted.push({ service, path });
    return ctx.destination(service).put(path, { json });
  };

  try {
    await place("hotels", `/reservations/${id}`, trip.hotel);
    await place("flights", `/tickets/${id}`, trip.flight);
    await place("payments", `/charges/${id}`, trip.payment);
    return { status: "booked", id };
  } catch (error) {
    const remaining: Order[] = [];
    await ctx.compensate(async () => {
      for (const order of attempted.reverse()) {
        await ctx.call("undo", order).catch(() => remaining.push(order));
      }
    });
    if (ctx.cancelled) throw error;
    return { status: "not-booked", reason: String(error), remaining };
  }
}

async function undo(ctx: Context) {
  const { service, path } = ctx.event.json<Order>();
  await ctx.destination(service).delete(path, { allow: [404] });
}

export default connector({ flows: { book, undo } });
