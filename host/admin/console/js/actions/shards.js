// The button that creates a checkpoint, a copy of a shard's index from which its next owner can start.

import { post } from "../api.js";
import { plural } from "../format.js";
import { actionButton } from "./common.js";

/** Returns the button that creates a checkpoint of a shard. @param {Schema<"Shard">} status */
export function checkpointShard({ shard }) {
  return actionButton("Checkpoint…", "primary", {
    operation: "checkpoint_shard",
    title: `Create a checkpoint of shard ${shard}`,
    paragraphs: [
      "Copies the shard's index to checkpoint storage. This uses disk and network bandwidth but does not interrupt publishing.",
    ],
    command: `forebay shard checkpoint ${shard}`,
    run: async () => {
      const { checkpoint } = await post("/api/v1/shards/{shard}/checkpoint", { shard });
      return checkpoint
        ? `Checkpoint created: ${plural(checkpoint.bytes, "byte", "bytes")}, up to sequence ${checkpoint.applied}.`
        : "The checkpoint is still in progress.";
    },
  });
}
