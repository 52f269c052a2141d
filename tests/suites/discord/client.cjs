// Runs unmodified discord.js against the mock, so that the mock cannot merely share the bridge's mistakes.
// Usage: node client.cjs API TOKEN SERVER. It makes the bridge's kinds of requests, and then two that must be refused.
const assert = require("node:assert");
const { Client, Events, MessageFlags, Routes } = require("discord.js");

const [api, token, server] = process.argv.slice(2);
const client = new Client({ intents: [], rest: { api } });

client.once(Events.ClientReady, async () => {
  const options = [{ type: 3, name: "prompt", description: "A prompt" }];
  await client.application.commands.create({ name: "task", description: "A task", options }, server);
});

client.on(Events.InteractionCreate, async (interaction) => {
  if (interaction.isButton()) {
    const post = (body) => client.rest.post(Routes.channelMessages(interaction.channelId), { body });
    await assert.rejects(post({ content: "x".repeat(2001) }), { code: 50035 });
    await assert.rejects(post({ content: "x", nonce: "n".repeat(26) }), { code: 50035 });
    await interaction.reply({ content: `clicked ${interaction.customId}`, flags: MessageFlags.Ephemeral });
    return;
  }
  await interaction.deferReply({ flags: MessageFlags.Ephemeral });
  const components = [{ type: 1, components: [{ type: 2, style: 2, label: "Go", custom_id: "go" }] }];
  const body = { content: interaction.options.getString("prompt"), components, nonce: "1", enforce_nonce: true };
  const channel = interaction.channelId;
  let message;
  // More requests than one rate limit bucket holds.
  for (let n = 0; n < 7; n++) message = await client.rest.post(Routes.channelMessages(channel), { body });
  await client.rest.post(Routes.threads(channel, message.id), { body: { name: "A thread" } });
  await client.rest.put(Routes.threadMembers(message.id, interaction.user.id));
  await client.rest.patch(Routes.channelMessage(channel, message.id), { body: { content: "edited" } });
  await interaction.editReply("done");
});

client.login(token);
