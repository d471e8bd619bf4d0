// Lets the editor and the terminal add their styles to the page.

/** Return the nonce that styles need which a script creates, because of the content security policy. */
export const styleNonce = (): string =>
  document.querySelector<HTMLMetaElement>('meta[name="style-nonce"]')?.content ?? "";
