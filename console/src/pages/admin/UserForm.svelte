<!-- @component Adds a user with its first permissions, or changes the password and tags of `existing`. -->
<script lang="ts">
  import { untrack } from 'svelte';
  import { api, ApiError, session, type Schema } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Field from '../../components/Field.svelte';
  import Form from '../../components/Form.svelte';
  import VhostField from '../../components/VhostField.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { RIGHTS_LOSS } from '../../lib/losses';
  import { route, to } from '../../lib/route.svelte';
  import { currentVhost } from '../../lib/vhosts.svelte';
  import { tagsOf } from './access';
  import PatternFields from './PatternFields.svelte';

  let { existing, onclose }: { existing?: Schema['User']; onclose: () => void } = $props();

  const TAGS = ['management', 'policymaker', 'monitoring', 'administrator', 'impersonator'];

  const before = untrack(() => existing);
  let user = $state(before?.name ?? '');
  let password = $state('');
  let repeated = $state('');
  let hasNoPassword = $state(before?.password_hash === '');
  let tagText = $state(before?.tags.join(', ') ?? '');
  let vhost = $state(currentVhost() ?? '');
  let patterns = $state({ configure: '', write: '', read: '' });
  /** The user that this form created before a later request failed. */
  let created: string | undefined;

  const tags = $derived(tagsOf(tagText));
  const isSelf = before !== undefined && before.name === session.user?.name;

  function toggle(tag: string): void {
    tagText = (tags.includes(tag) ? tags.filter((other) => other !== tag) : [...tags, tag]).join(', ');
  }

  async function save(): Promise<void> {
    if (!hasNoPassword && password !== repeated) throw new Error('The passwords do not match.');
    const body = { tags, ...(hasNoPassword ? { password_hash: '' } : password ? { password } : {}) };
    if (before) {
      await api.patch('/api/users/{user}', { user }, body);
      toast(`Saved user ${user}.`);
      return onclose();
    }
    const grants = Object.values(patterns).some(Boolean);
    // An invalid pattern must not leave a user without its permissions.
    if (grants) await api.post('/api/previews/permissions/{vhost}', { vhost }, patterns);
    try {
      await api.put('/api/users/{user}', { user }, body, created === user ? {} : { 'If-None-Match': '*' });
    } catch (error) {
      if (!(error instanceof ApiError && error.status === 412)) throw error;
      throw new Error(`The user ${user} already exists. Choose another name, or edit that user.`, { cause: error });
    }
    created = user;
    if (grants) await api.put('/api/permissions/{vhost}/{user}', { vhost, user }, patterns);
    toast(`Added user ${user}.`);
    route.go(to.user(user));
  }
</script>

<Dialog title={before ? `Edit user ${before.name}` : 'Add a user'} wide={!before} {onclose}>
  <Form action={before ? 'Save user' : 'Add user'} onsubmit={save} oncancel={onclose}>
    <div class="columns">
      <div class="stack">
        {#if !before}
          <Field label="Username">
            <input class="mono" required autocomplete="off" spellcheck="false" bind:value={user} />
          </Field>
        {/if}
        <div class="fields">
          <Field label="Password" hint={before?.password_hash ? 'Empty keeps the current password' : undefined}>
            <input
              type="password"
              autocomplete="new-password"
              required={!before?.password_hash}
              disabled={hasNoPassword}
              bind:value={password}
            />
          </Field>
          <Field label="Repeat password">
            <input type="password" autocomplete="new-password" disabled={hasNoPassword} bind:value={repeated} />
          </Field>
        </div>
        <label class="check">
          <input type="checkbox" bind:checked={hasNoPassword} /> No password: the user logs in another way, such as by certificate
        </label>
        <Field
          label="Tags"
          hint="Separated by commas. AMQP and MQTT clients need none; this console needs one of the first four."
        >
          <input class="mono" spellcheck="false" bind:value={tagText} />
          <div class="row">
            {#each TAGS as tag (tag)}
              <button type="button" class="small" aria-pressed={tags.includes(tag)} onclick={() => toggle(tag)}>
                <span aria-hidden="true">{tags.includes(tag) ? '✓' : '+'}</span>{tag}
              </button>
            {/each}
          </div>
        </Field>
        {#if before}<p class="muted">{RIGHTS_LOSS}</p>{/if}
        {#if isSelf && (hasNoPassword || !tags.includes('administrator'))}
          <p class="notice warn" role="alert">This is your own user. You will not be able to undo this change here.</p>
        {:else if isSelf && password}
          <p class="notice" role="status">This is your own user. You will have to log in again.</p>
        {/if}
      </div>
      {#if !before && vhost}<div class="stack">
          <h3>Permissions</h3>
          <VhostField bind:value={vhost} />
          <PatternFields {vhost} bind:patterns />
        </div>
      {/if}
    </div>
  </Form>
</Dialog>
