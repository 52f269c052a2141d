// An access policy that limits an assistant. Replace admin/assistant with OPERATOR/TOKEN from `palyra token ls`.
// A token that no rule names can start no work, so add rules for your other tokens.

@id("people")
permit (principal is Operator, action, resource);

@id("assistant-inspects")
permit (principal == Token::"admin/assistant", action == Action::"invoke", resource)
when { ["system.health", "logs.summary"].contains(context.capability) && context.targets <= 20 };

@id("assistant-sums")
permit (principal == Token::"admin/assistant", action == Action::"run", resource)
when { context.tool == "csv-sum" };
