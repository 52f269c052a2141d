//! Refusals about the cluster and its replicas.

use super::refusals;

refusals! {
    101 NoCluster Precondition:
        "this state holds no cluster yet",
        "run `palyra cluster init --data-dir DIR` and start the first replica";
    102 ClusterExists Conflict:
        "the cluster {0} exists already",
        "start the replica without `genesis.pb`, or use an empty data folder";
    103 NoSuchReplica NotFound:
        "there is no replica {0}",
        "run `palyra cluster status` to see the replicas";
    104 ReplicaRemoved Precondition:
        "replica {0} was removed for good",
        "mint a token with `palyra cluster join-token --name <name>` and join with an empty data folder";
    105 ReplicaNameTaken Conflict:
        "a replica named {0} exists already (id {1})",
        "join under another name, and remove the old replica when that is done: `palyra cluster remove-replica {0}`";
    106 NoSuchJoinToken NotFound:
        "there is no join token {0}",
        "mint one with `palyra cluster join-token --name <name>`";
    107 JoinTokenUsed Conflict:
        "join token {0} was used already, by replica {1}",
        "mint another with `palyra cluster join-token --name <name>`";
    108 JoinTokenExpired Expired:
        "join token {0} expired at {1@}",
        "mint another with `palyra cluster join-token --name <name>`";
    109 JoinTokenName Invalid:
        "join token {0} is for a replica named {1}, not {2}",
        "run `palyrad join --name {1}`, or mint a token for {2}";
    110 ReplicaStatusChange Precondition:
        "replica {0} is {1} and cannot become {2}",
        "run `palyra cluster status` to see where it stands";
    111 LastVoter Precondition:
        "replica {0} is the only voter",
        "join another replica first, and wait until `palyra cluster status` shows it as voter";
    112 FeatureLevel Precondition:
        "the feature level is {0}, and cannot become {1}",
        "update every replica first; run `palyra cluster status`";
    113 TooManyReplicas Exhausted:
        "the limit of {0} replicas is reached",
        "remove one first: `palyra cluster remove-replica <name>`";
    114 TooManyJoinTokens Exhausted:
        "{0} join tokens are open",
        "use one of them, or wait until one expires";
    115 FeatureMissing Precondition:
        "{0} needs the feature level {1}, and the cluster has {2}",
        "update every replica; the level rises by itself once all of them understand it";
    116 JoinTokenRevoked Denied:
        "join token {0} was revoked at {1@}",
        "mint another with `palyra cluster join-token --name <name>`";
}
