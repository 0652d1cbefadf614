// The indirect losses that several confirmations name.

/** It follows every removal of a binding, and so every deletion of a queue or an exchange. */
export const AUTO_DELETE_EXCHANGE_LOSS =
  'An auto-delete exchange that loses its last binding is deleted too, with its delayed and retained messages.';

/** It follows when the broker closes connections. */
export const DISCONNECT_LOSS = `A disconnected client's exclusive queues and non-persistent MQTT session are deleted with their messages. So is a transient auto-delete queue or a shared subscription that has no other client. ${AUTO_DELETE_EXCHANGE_LOSS}`;

/** It follows when a link stops consuming from a queue. */
export const LINK_SOURCE_LOSS = `An auto-delete source queue without other consumers can be deleted with all its messages, and a delivery limit can discard the messages in transit. ${AUTO_DELETE_EXCHANGE_LOSS} While a link is stopped, its source can expire, and TTLs and length limits still apply.`;

/** It can follow every change of a user's tags or permissions. */
export const RIGHTS_LOSS = `Any change of rights, even a grant, can restart or suspend the user's shovels and federation links. ${LINK_SOURCE_LOSS}`;

/** It can follow every change of a policy. Counts cannot rule it out, so it is always shown. */
export const POLICY_LOSS =
  'A policy change can discard messages in any state, including later ones, stream contents, retained and delayed messages, and the upstream queues of federation. The cause can be a key that is set or no longer applies, or another policy that then applies. Counts show the present state and do not limit what is affected.';
