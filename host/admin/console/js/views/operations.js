// The page that shows where work waits inside the host.
//
// It only combines four panels: lanes (queues of outgoing messages), the queue of runs, parked events (webhooks that no
// tenant can take yet) and shards (partitions of the pending messages).

import { heading } from "../components.js";
import { can } from "../session.js";
import { lanePanels } from "./lanes.js";
import { parkedPanel } from "./parked.js";
import { queuePanel } from "./queue.js";
import { shardPanel } from "./shards.js";

/** @param {View} view */
export async function operations(view) {
  const panels = await Promise.all([
    lanePanels(view),
    can("peek_queue") && queuePanel(view),
    can("list_parked_accounts") && parkedPanel(view),
    can("list_shards") && shardPanel(view),
  ]);
  return [heading("Operations", { description: "Where work waits inside the host." }), panels];
}
