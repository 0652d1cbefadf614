<script lang="ts"></script>

<span>
  <svg width="24" height="24" viewBox="0 0 24 24" aria-hidden="true">
    <rect width="24" height="24" rx="6" fill="#0b5fa5" />
    <path
      d="M6 17V7l6 7 6-7v10"
      fill="none"
      stroke="#fff"
      stroke-width="2.4"
      stroke-linecap="round"
      stroke-linejoin="round"
    />
  </svg>
  Menzil
</span>

<style>
  span {
    display: inline-flex;
    align-items: center;
    gap: 8px;
    color: var(--text);
    font-size: 17px;
    font-weight: 600;
  }
</style>
