//! Refusals about the labels and facts of nodes.

use super::refusals;

refusals! {
    2150 LabelOnlyClaimed Precondition:
        "no operator set the label {0} on node {1}; the node claims it itself",
        "override it with `palyra node label NODE {0}=VALUE`, or remove it from the agent's node.toml or --label";
    2151 TooManyLabels Exhausted:
        "node {0} would have {1} operator labels; the limit is {2}",
        "remove a label first: `palyra node label {0} NAME-`";
    2152 LabelNeedsAdmin Denied:
        "only admins change labels while an access policy is in force",
        "ask an admin: `palyra operator ls`; a credential with --allow needs configure=labels";
    2153 LabelReserved Invalid:
        "{0} cannot be a label, because names that start with `fact.` are reserved for facts",
        "choose another name; to see the facts of a node, run `palyra node describe NODE`";
    2154 FactsTooFrequent Exhausted:
        "the facts of node {0} change too often; the next change is accepted in {1~}",
        "no action is needed, because the agent reports its facts again later";
}
